"""The table of test suites, which run_tests.py runs. `NAME:LENGTH` is a longer form of the suite NAME.

A new `test_*.py`, or a new Rust target with `test = false`, runs nightly in the `slow` suite unless you add it to `QUICK`. Any other test
file needs an entry here, or stray_tests.py fails.
"""

import os
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
TOOLS = TARGET / "tools"


@dataclass(frozen=True)
class Suite:
    """In the patterns, `*` stands for any text."""

    # Goals of prepare.sh. The Makefile adds `test-programs` for the suites that need all clients and servers.
    needs: list[str] = field(default_factory=list)
    # Names for runs of `cargo test --workspace`, and their further arguments.
    cargo: dict[str, str] = field(default_factory=dict)
    # Patterns for the Rust targets with `test = false`, and optionally for the tests in them.
    rust: list[str] = field(default_factory=list)
    rust_tests: list[str] = field(default_factory=list)
    # Patterns for Python files. `FILE::CLASS` selects one class.
    python: list[str] = field(default_factory=list)
    # Patterns for the targets and files to leave out.
    without: list[str] = field(default_factory=list)
    # Programs run one after the other. Those with these names mostly wait, so `waiting_max` of them run beside the others.
    waiting: tuple[str, ...] = ("test_*",)
    waiting_max: int = 2
    # Defaults, which the caller's environment overrides.
    variables: dict[str, str | Path] = field(default_factory=dict)
    # These folders come first on the PATH.
    path: list[Path] = field(default_factory=list)
    # A command that starts each program.
    wrapper: list[str] = field(default_factory=list)
    # Otherwise, most random tests use fixed seeds, so that a change does not fail for the fault of an earlier one.
    has_fresh_seed: bool = False
    # Only a program that hangs takes this long, also on a busy machine.
    timeout_hours: int = 1


# Load, series of faults, and many random cases.
LONG = Suite(
    rust=[
        "*/failovers",
        "fuzz/replay",
        "history/linearizability",
        "journeys",
        "long",
        "sim/seeds",
    ],
    python=[
        "*/test_alerts.py",
        "*/test_client_lookups.py",
        "*/test_connections.py",
        "*/test_dashboard.py",
        "*/test_incidents.py",
        "*/test_kill_points.py",
        "*/test_nights.py",
        "*/test_pause.py",
    ],
    without=["long/outside"],
    waiting=("test_alerts", "test_incidents", "test_pause"),
    waiting_max=1,
)
INTEGRATION = Suite(
    rust=["*"],
    python=["*/test_*.py"],
    without=[*LONG.rust, "long/*", *LONG.python, "tests/pipelines/*"],
)
# The integration tests that run on every change. All of .ci/run must fit into 35 minutes on two cores.
QUICK = Suite(
    rust=[
        "released/first_release",
        "released/programs",
        "released/samples",
        "databases",
        "recipes/databases",
        "supervisor",
        "client_scenarios",
    ],
    without=["client_scenarios/others", "client_scenarios/cuts"],
    python=[
        "tests/released/test_released.py",
        "tests/released/test_migration.py",
        "clients/java/tests/test_client_java.py",
        "clients/go/tests/test_go.py",
        "clients/typescript/test/test_typescript.py",
        "tests/python/test_client.py",
        "clients/python/tests/test_client_adapters.py",
        "clients/python/tests/test_client_blockages.py",
        "clients/python/tests/test_client_certificates.py",
        "clients/python/tests/test_client_chains.py",
        "clients/python/tests/test_client_connections.py",
        "clients/python/tests/test_client_endings.py",
        "clients/python/tests/test_client_exits.py",
        "clients/python/tests/test_client_habits.py",
        "clients/python/tests/test_client_holders.py",
        "clients/python/tests/test_client_http2.py",
        "clients/python/tests/test_client_jobs.py",
        "clients/python/tests/test_client_losses.py",
        "clients/python/tests/test_client_messages.py",
        "clients/python/tests/test_client_names.py",
        "clients/python/tests/test_client_nginx.py",
        "clients/python/tests/test_client_observer.py",
        "clients/python/tests/test_client_pools.py",
        "clients/python/tests/test_client_proxies.py",
        "clients/python/tests/test_client_runtimes.py",
        "clients/python/tests/test_client_session.py",
        "clients/python/tests/test_client_threads.py",
        "clients/python/tests/test_client_tokens.py",
        "clients/python/tests/test_client_work.py",
    ],
)
RANDOM = {
    "rules": "--test rules",
    "sessions": "--lib session::model::",
    "deadlocks": "--test api deadlock::",
}
READMES = "tests/python/manual/test_readmes.py"
PYTHON = Suite(
    needs=["python"],
    rust=["client_scenarios"],
    rust_tests=["*python::*", "*::asyncio::*"],
    python=[
        "clients/python/tests/test_*.py",
        "tests/python/test_client.py",
        f"{READMES}::PythonTest",
    ],
)
TYPESCRIPT = Suite(
    needs=["typescript"],
    rust=["client_scenarios"],
    rust_tests=["*typescript::*", "*::node_*", "*_node_alive"],
    python=["clients/typescript/test/test_*.py", f"{READMES}::TypeScriptTest"],
)
JAVA = Suite(
    needs=["java"],
    rust=["client_scenarios"],
    rust_tests=["*java::*"],
    python=["clients/java/tests/test_*.py", f"{READMES}::JavaTest"],
)

SUITES = {
    "workspace": Suite(cargo={"workspace": ""}, variables={"RUST_TEST_THREADS": "8"}),
    "workspace:medium": Suite(cargo=RANDOM, variables={"TICKETLOCK_ALL_CASES": "1"}),
    "workspace:full": Suite(
        cargo={
            **RANDOM,
            "lock-objects": "--config env.PROPTEST_CASES='20000' --lib leased::state_machine::",
            "interleavings": "--features ticketlock-fuzz/shuttle --test interleavings",
        },
        variables={"TICKETLOCK_ALL_CASES": "1"},
        has_fresh_seed=True,
        timeout_hours=3,
    ),
    "integration": INTEGRATION,
    "quick": QUICK,
    "slow": replace(
        INTEGRATION,
        without=[
            *INTEGRATION.without,
            *QUICK.rust,
            *QUICK.python,
            "client_scenarios/rust",
        ],
    ),
    "long": LONG,
    "long:full": replace(
        LONG,
        cargo={"cuts": "--test load cuts"},
        python=[*LONG.python, "tests/python/etcd_failures.py"],
        variables={
            "TICKETLOCK_CUTS": "1000",
            "TICKETLOCK_KILLS": "500",
            "TICKETLOCK_TEST_SECONDS": "300",
            "RUST_TEST_NOCAPTURE": "1",
        },
        has_fresh_seed=True,
        timeout_hours=3,
    ),
    # One client each.
    "rust": Suite(
        needs=["rust"],
        cargo={
            "client": "--test client --test examples --test service_example",
            "sessions": "--lib session::",
        },
        rust=["client_scenarios"],
        rust_tests=["rust::*", "*::rust::*"],
        python=[f"{READMES}::RustTest"],
    ),
    "go": Suite(
        needs=["go"],
        rust=["client_scenarios"],
        rust_tests=["go::*", "*::go::*"],
        python=["clients/go/tests/test_*.py", f"{READMES}::GoTest"],
    ),
    "python": PYTHON,
    "typescript": TYPESCRIPT,
    "java": JAVA,
    "all-clients": Suite(
        python=[
            "tests/python/*/test_client_*.py",
            "*/test_leader.py",
            "*/test_manual_clients.py",
            "*/test_released.py",
        ]
    ),
    "tidy": Suite(cargo={"tidy": "--test tidy"}),
    # The clients with other versions of their libraries.
    "libraries": Suite(
        python=[
            "clients/go/tests/newest_libraries.py",
            "clients/java/tests/check_builds.py",
        ],
    ),
    # Other programs and platforms.
    "stubs": Suite(
        needs=["stubs"],
        python=[
            "*/stub_examples/whole_table.py",
            "*/stub_examples/busy_machine.py",
            "*/stub_examples/keepalive.py",
            "*/minimal_stubs/many_holders.py",
        ],
    ),
    "pgbouncer": Suite(needs=["databases"], python=["*/faults/pgbouncer.py"]),
    "current-etcd": Suite(
        needs=["databases"],
        python=[
            "*/faults/current_etcd.py",
            "*/faults/test_etcd_certificates.py",
            "*/faults/test_etcd_one_name.py",
            "*/faults/test_etcd_space.py::FullClusterTest",
        ],
        variables={"ETCD_BIN": TOOLS / "etcd-3.5/bin/etcd"},
    ),
    "pipelines": Suite(
        needs=["pipelines"],
        python=[
            "tests/pipelines/action.py",
            "tests/pipelines/test_action_bundle.py",
            "tests/pipelines/compose.py",
            "tests/pipelines/id_tokens.py",
            "tests/pipelines/template.py",
            "tests/pipelines/same_meaning.py",
        ],
        waiting=("*",),
        path=[
            TOOLS / "pipelines/bin",
            TOOLS / "compose/bin",
            ROOT / "tests/pipelines/node_modules/.bin",
        ],
        # In a network of their own, the emulators cannot download anything or look for updates. A user namespace would not need
        # root, but `su` does not work in one.
        wrapper=["unshare", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh"],
    ),
    "chart": Suite(
        needs=["chart", "java"],
        python=[
            "*/chart/objects.py",
            "*/chart/readiness.py",
            "*/chart/servers.py",
            "*/chart/java_holder.py",
        ],
        variables={"HELM_BIN": shutil.which("helm") or TOOLS / "helm/bin/helm"},
    ),
    "kubernetes": Suite(
        needs=["kubernetes"],
        python=["*/chart/releases.py", "*/chart/service_accounts.py"],
        variables={
            "KUBECTL_BIN": TOOLS / "kubernetes/bin/kubectl",
            "KUBE_APISERVER_BIN": TOOLS / "kubernetes/bin/kube-apiserver",
            "KUBE_CONTROLLERS_BIN": TOOLS / "kubernetes/bin/kube-controller-manager",
            "HELM3_BIN": TOOLS / "helm3/bin/helm",
            "HELM4_BIN": TOOLS / "kubernetes/bin/helm",
        },
    ),
    # Releases.
    "compatibility": Suite(
        needs=["check", "test"], python=["*/mixed_versions.py"], timeout_hours=3
    ),
    "conversion": Suite(
        needs=["check", "test"], python=["tests/released/conversion.py"]
    ),
    "image": Suite(needs=["image"], python=["*/installation/image.py::PackagedTest"]),
    "dockerfile": Suite(
        needs=["image"], python=["*/installation/image.py::SourceTest"]
    ),
    "outside": Suite(cargo={"outside": "--test long outside::"}),
    "package": Suite(
        needs=["package"],
        python=[
            "*/installation/release_files.py",
            "*/installation/packages.py",
            "*/installation/production.py",
            "*/installation/upgrades.py",
        ],
    ),
}

# This Rust target needs the program of a release. tests/released/mixed_versions.py builds and starts it.
STARTED_BY_OTHERS = ["released/take_over"]
# These programs only compute, so they run beside the others with the lowest priority.
COMPUTING = ["fuzz/replay", "history/linearizability", "sim/seeds"]

# `.ci/run STAGE` runs a stage of either tier.
CI_STAGES = ["format", "dependencies", "workspace", "lint", "programs", "quick"]
NIGHTLY_STAGES = ["random", "slow", "long", "chart", "pipelines"]
STAGES = CI_STAGES + NIGHTLY_STAGES

# The stages and suites that a changed file can affect, besides `tidy`. The first matching pattern wins. Unmapped files run all stages.
CLIENT = ["all-clients", "format", "lint"]
SERVER = [*CI_STAGES, "slow", "long"]
AFFECTED = {
    # The server.
    "crates/core/*": [*SERVER, "random"],
    "src/service/*": [*SERVER, "random"],
    "src/store/*": SERVER,
    "crates/etcd/*": SERVER,
    "crates/postgres/*": SERVER,
    "src/telemetry/*": SERVER,
    "src/http_api/page/*": [*CI_STAGES, "slow"],
    # The CLI.
    "src/cli/read/*": CI_STAGES,
    "src/cli/bench/*": CI_STAGES,
    "src/cli/completions.rs": CI_STAGES,
    "src/cli/act/*": [*SERVER, "pipelines"],
    "src/cli/lock/*": [*SERVER, "pipelines"],
    "src/cli/supervisor/*": [*SERVER, "pipelines"],
    "crates/history/*": SERVER,
    "crates/verify/*": SERVER,
    # Crates that the server does not depend on. Their own nightly tests run only when you edit those tests.
    "crates/content/tests/*": [*CI_STAGES, "slow"],
    "crates/fencing/tests/*": [*CI_STAGES, "slow"],
    "crates/recipes/tests/*": [*CI_STAGES, "long"],
    "crates/content/*": CI_STAGES,
    "crates/fencing/*": CI_STAGES,
    "crates/migrate/*": CI_STAGES,
    "crates/recipes/*": CI_STAGES,
    "crates/refcount/*": CI_STAGES,
    "tools/benches/*": ["format", "dependencies", "lint"],
    "tools/fuzz/*": [*CI_STAGES, "long"],
    "tools/sim/*": [*CI_STAGES, "long"],
    # Rust tests, which usually change along with the code that they cover.
    "tests/api/deadlock.rs": [*CI_STAGES, "random"],
    "tests/api/*": CI_STAGES,
    "tests/cli/*": CI_STAGES,
    "tests/client/*": CI_STAGES,
    "tests/databases/*": CI_STAGES,
    "tests/service_faults/*": CI_STAGES,
    "tests/stores/*": CI_STAGES,
    "tests/supervisor/*": CI_STAGES,
    "tests/journeys/*": [*CI_STAGES, "long"],
    "tests/long/*": [*CI_STAGES, "long"],
    # Clients, integrations and documentation.
    "client-rs/*": [*SERVER, "random", "pipelines"],
    "clients/python/*": ["python", *CLIENT],
    "clients/typescript/*": ["typescript", "pipelines", *CLIENT],
    "clients/java/*": ["java", *CLIENT],
    "clients/go/*": ["go", *CLIENT],
    "pipelines/*": ["pipelines", "format", "lint"],
    "tests/pipelines/*": ["pipelines", "format", "lint"],
    "packaging/helm/*": ["chart"],
    "design/*": [],
    "docs/reference/alerts.md": ["slow", "long"],
    "docs/*": ["workspace", "quick", "slow", "chart", "pipelines"],
    "ARCHITECTURE.md": [],
    "CHANGELOG.md": [],
    "CONTRIBUTING.md": [],
    "RELEASING.md": [],
}
