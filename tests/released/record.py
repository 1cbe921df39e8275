"""`record.py VERSION` builds a release, and writes its samples into the folder VERSION: see CONTRIBUTING.md."""

import hashlib
import sys
from pathlib import Path

import interface
import stored_extras
import stored_job_list
import stored_jobs
import stored_locks
import stored_partitions
import stored_sync_mark
from versions import BUF, HERE, PROTO_MODULES, output_of, release


def write_interface(program: Path, samples: Path) -> None:
    tree = program.parent
    lines = interface.describe(program, program, tree)
    interface.save(lines, samples / "interface.txt")
    for name, module in PROTO_MODULES.items():
        image = samples / f"{name}.binpb"
        output_of(BUF, "build", module, "--exclude-source-info", "-o", image, cwd=tree)


def write_checksums(samples: Path) -> None:
    lines = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(samples.iterdir())
        # This file starts the Rust programs, so it changes with the test fixtures.
        if path.name != "main.rs"
    ]
    (samples / "SHA256SUMS").write_text("".join(lines))


def main(version: str) -> None:
    samples = HERE / version
    if (samples / "SHA256SUMS").exists():
        sys.exit(f"{samples} is complete, and the samples of a release never change")
    program = release(version)
    samples.mkdir(exist_ok=True)
    write_interface(program, samples)
    stored_locks.write(program, samples)
    stored_extras.write(program, samples)
    stored_jobs.write(program, samples)
    stored_job_list.write(program, samples)
    stored_partitions.write(program, samples)
    stored_sync_mark.write(program, samples)
    write_checksums(samples)


if __name__ == "__main__":
    main(sys.argv[1])
