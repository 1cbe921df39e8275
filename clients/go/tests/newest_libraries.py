"""Goal: a module with the Go client can add the newest libraries. Their versions change, so only `make test-clients` runs this."""

from new_module import FIRST_PROGRAM, ModuleTest, shell

IMPORTS = """package main

import (
	_ "google.golang.org/genproto/googleapis/rpc/errdetails"
	_ "google.golang.org/grpc"
)
"""


class NewestLibrariesTest(ModuleTest):
    def test_the_module_adds_genproto_and_the_newest_grpc(self) -> None:
        self.install(FIRST_PROGRAM)
        (self.module / "imports.go").write_text(IMPORTS)
        # An old gRPC would lead to "ambiguous import" in the first step.
        shell(
            "go get google.golang.org/genproto/googleapis/rpc@latest; go mod tidy; go list -deps .",
            self.module,
        )
        shell(
            "go get google.golang.org/grpc@latest google.golang.org/protobuf@latest; go mod tidy; go build",
            self.module,
        )
        self.check_takes_and_releases_a_lock()
