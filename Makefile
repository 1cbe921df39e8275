# Development:
#   run              Starts a server (release build).
#   test             Runs `cargo test --workspace`, then test-integration.
#   test-python, test-typescript, test-java, test-go, test-rust
#                    Test one client, without root. ONLY=NAME filters the tests, as it does for every suite in scripts/suites.py.
#   test-all-clients Runs the Python tests that all clients share, except the proxy tests.
#   test-tidy        Checks the code's layering, the copied files and the documentation links.
#   test-integration Runs the tests that need root, databases or other languages: test-quick and test-slow.
#   check            Runs the checks that your uncommitted changes can affect. SINCE=COMMIT adds the changes since that commit.
#   lint             Runs the format checks, linters and type checkers, without modifying source files.
#   fix              Formats the code and applies Clippy's automatic fixes.
#   generate         Regenerates the Protobuf code and the OpenAPI description, and copies shared files into the packages.
#   reference        Regenerates the CLI, configuration and metrics references. Included in `generate`.
#   action           Rebuilds the GitHub Action's bundle, which contains the TypeScript client. Included in `generate`.
#
# CI tier. On every change, .ci/run runs `cargo test --workspace` (the `workspace` stage) and these targets. In this tier and the next,
# a stage is named after its target, without `check-` or `test-`.
#   check-format     Checks formatting in all languages.
#   check-dependencies
#                    Enforces the license, source and ban policies in deny.toml with cargo-deny. Requires micromamba.
#   check-lint       Runs the linters and type checkers.
#   test-programs    Builds the test binaries and the client agents, without running them.
#   test-quick       Runs the integration tests listed in QUICK in scripts/suites.py.
#
# Nightly tier:
#   nightly-checks   Runs the targets below that have no result for this commit, and prints a summary. Requires micromamba.
#   test-random      Runs all randomized cases for the locking rules, the Rust client and deadlock detection; `cargo test` runs a tenth.
#                    This is the workspace:medium suite.
#   test-slow        Runs all other integration tests, including the four non-Rust clients' scenarios and most documentation examples.
#   test-long        Runs load tests, fault injection, journeys and a few simulator seeds.
#   test-chart       Checks the Helm chart, and starts servers with its arguments. Requires helm or micromamba, and the Git history.
#   test-pipelines   Runs the GitHub Action and the GitLab template in emulators and simulated runners. Requires micromamba.
#
# Release gate:
#   release-checks   Like nightly-checks, for the targets below. The CI and nightly tiers must have passed on this commit.
#   verify           Checks the API documentation, the API style, the Dockerfile and the alert rules.
#   test-outside     Builds and runs an application outside the workspace.
#   package          Runs `release`, tests each kind of artifact, and follows docs/operate/standby.md with the packages.
#   image            Builds the container image from those artifacts, without Docker, and tests it. Included in `package`.
#   compatibility    Builds 0.13.0, and tests its clients and servers with this version in both directions. Requires the Git history.
#   test-kubernetes  Installs, upgrades and rolls back the Helm chart on a Kubernetes API server. Requires the Git history.
#   sim, models, defects
#                    See the weekly tier, which runs them too.
#
# Weekly tier:
#   scheduled-checks Like nightly-checks, for the targets below. Takes many hours.
#   sim              Runs the simulator with 3,000 fresh seeds. SEEDS=A..B selects a range, and SEEDS=N a single seed.
#   journeys         Tests all interfaces and options together for an hour, in three configurations at once.
#   models           Runs test-random's cases with a fresh seed, the server's thread interleavings, and 20,000 lock object cases.
#                    This is the workspace:full suite.
#   torture          Runs test-long with a fresh seed, 1,000 dropped connections, 500 server kills and etcd cluster faults.
#                    This is the long:full suite.
#   fuzz             Runs each fuzzer for two minutes, or for FUZZ_SECONDS.
#   check-advisories Scans the Rust dependencies for RustSec advisories. Requires access to GitHub.
#   test-sqlite-versions
#                    Embeds the server in new projects that use sqlx, sea-orm, diesel or the latest rusqlite.
#   test-clients     Tests the Go and Java clients in new projects with other versions of gRPC, and with Go's race detector.
#   test-databases   Runs the database tests on MySQL, Valkey, Redis, PgBouncer, and newer versions of PostgreSQL and etcd.
#   test-stubs       Tests examples/stubs in all languages, 2,000 holders on one channel, client keepalive, and C++ holders on a loaded machine.
#   test-systems     Compiles the crates for macOS, Windows and Linux on arm64, and the tests for macOS.
#   test-portable    Runs the CLI tests on Linux with the process and signal handling code for macOS.
#   test-conversion  Builds 0.1.0, and converts its store while a client holds a lock. Requires the Git history.
#   test-dockerfile  Builds the container image from source with Podman's defaults, and tests it.
#   abuse            Attacks a server in fifteen ways, and checks that well-behaved clients are unaffected.
#   soak             Runs a server under mixed load for an hour, then has one client hold 10,000 locks for twenty minutes.
#   test-repeated    Repeats the concurrent and timing-dependent tests to find flaky ones. ARGUMENTS=--help lists the options.
#   defects          Injects deliberate bugs, and checks that the tests catch each one. ARGUMENTS=--help lists the options.
#
# Other targets:
#   deb              Builds the two Debian packages for this machine into target/package. Requires only Rust and build-essential.
#   release          Builds all release artifacts and their checksums into target/package. ARCHITECTURES=x86_64 skips arm64.
#   build            Builds an unoptimized binary.
#   samples          Records the stored data and interface of VERSION=MAJOR.MINOR as fixtures for the backward compatibility tests.
#   bench            Benchmarks the locking rules, and compares the server with Redis, Valkey, databases and a plain gRPC service.
#   bench-arrivals   The main benchmark: prints each client's latency under random arrivals, beside Redis and etcd.
#                    ARGUMENTS=--help lists the options.
#   bench-throughput Prints uncontended throughput and latency for each store, Redis and etcd. ARGUMENTS=--help lists the options.
#   bench-waiting    Runs the part of `bench` in which 16 workers contend for one lock. ARGUMENTS=--help lists the options.
#   bench-clients    Compares the client libraries with Redis locks, and load-tests them. ARGUMENTS=--help lists the options.
#   bench-failover   Measures the outage that each client sees in a failover. BASELINE=BINARY adds another server to compare with.
#                    ARGUMENTS=--help lists the options.
#
# If system packages are missing, a target lists them and exits. As root, set INSTALL_PACKAGES=1 to have it install them.

export SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
# This path can contain spaces.
TARGET := $(if $(filter /%,$(firstword $(CARGO_TARGET_DIR))),,$(CURDIR)/)$(or $(CARGO_TARGET_DIR),target)
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = cargo test --locked --workspace
RUN_SUITE = scripts/run_tests.py $(addprefix -k ,$(ONLY)) --suite
# Runs a command without the user's settings for Ticketlock. The suites and the tests in Rust remove them themselves.
ISOLATED = env $(addprefix -u ,$(filter TICKETLOCK_%,$(.VARIABLES)))
SUITES = $(addprefix test-,integration quick slow long chart pipelines conversion outside kubernetes stubs python typescript java go \
  rust all-clients tidy dockerfile)
.DEFAULT_GOAL := help
.PHONY: help build run check test lint fix generate reference action check-format check-dependencies check-advisories $(SUITES) test-programs \
  test-random test-databases test-clients test-systems test-repeated release-checks scheduled-checks verify package \
  test-portable image compatibility sim journeys models torture fuzz abuse soak defects \
  server-programs test-sqlite-versions check-lint nightly-checks deb release samples bench bench-throughput bench-waiting bench-clients \
  bench-failover bench-arrivals bench-programs

help:
	@sed -n '/^#/!q; s/^# \?//p' Makefile

build:
	cargo build --locked

run:
	cargo run --release --locked -p ticketlock -- serve

check:
	scripts/checks.py changed $(addprefix --since=,$(SINCE))

test: test-programs
	$(CARGO_TEST)
	scripts/run_tests.py
	@echo "make test: passed"

test-programs:
	@scripts/prepare.sh check
	scripts/prepare.sh test & scripts/run_tests.py --build; wait $$!

test-integration test-quick test-slow test-long test-chart test-pipelines test-stubs test-all-clients: test-programs
test-kubernetes: build
$(SUITES): test-%:
	$(RUN_SUITE) $*
	@echo "make $@: passed"

test-random:
	$(RUN_SUITE) workspace:medium

models:
	$(RUN_SUITE) workspace:full

torture: test-programs
	$(RUN_SUITE) long:full

# `test-programs` would need 2 GB more of the disk.
compatibility test-conversion: server-programs
server-programs:
	cargo build --locked --workspace --bin ticketlock --bin ticketlock-migrate

compatibility:
	$(RUN_SUITE) compatibility

nightly-checks release-checks scheduled-checks: %-checks:
	scripts/checks.py $* $(ARGUMENTS)

test-databases: test-programs
	scripts/test-databases.sh
	@echo "make test-databases: passed"

test-clients: test-programs
	$(ISOLATED) clients/go/check.sh
	$(RUN_SUITE) libraries
	@echo "make test-clients: passed"

test-systems:
	scripts/test-systems.sh
	@echo "make test-systems: passed"

# The last build puts the usual program back.
test-portable:
	scripts/prepare.sh test
	trap 'cargo build --locked' EXIT; \
	  $(CARGO_TEST) --features ticketlock/portable --test cli; \
	  $(ISOLATED) TICKETLOCK_BIN="$(TARGET)"/debug/ticketlock PYTHONPATH=tests/python "$(TARGET)"/venv/bin/python -B -m unittest test_terminal
	@echo "make test-portable: passed"

test-sqlite-versions:
	$(ISOLATED) scripts/sqlite_versions.py $(ARGUMENTS)
	@echo "make test-sqlite-versions: passed"

test-repeated:
	scripts/repeat_tests.py $(ARGUMENTS)
	@echo "make test-repeated: passed"

fuzz:
	$(ISOLATED) scripts/fuzz.sh $(FUZZ_SECONDS)
	@echo "make fuzz: passed"

samples: test-programs
	cd tests/released && $(ISOLATED) TICKETLOCK_BIN="$(TARGET)"/debug/ticketlock PYTHONPATH=../python \
	  "$(TARGET)"/venv/bin/python -B record.py $(VERSION)

lint: check-format check-lint
	@echo "make lint: passed"

check-lint:
	scripts/prepare.sh lint
	scripts/lint.sh

# rustfmt needs no installation, so it runs first.
check-format:
	scripts/format.sh --check rust
	scripts/prepare.sh lint
	scripts/format.sh --check python go web java

CARGO_DENY = "$(TARGET)"/tools/cargo-deny/bin/cargo-deny --locked
check-dependencies:
	scripts/prepare.sh dependencies
	$(CARGO_DENY) check bans licenses sources

check-advisories:
	scripts/prepare.sh dependencies
	$(CARGO_DENY) check advisories

verify:
	scripts/prepare.sh verify
	scripts/verify.sh
	@echo "make verify: passed"

sim:
	@first=$$(shuf -i 10000-2000000000 -n 1); seeds="$(or $(SEEDS),$$first..$$((first + 3000)))"; echo "SEEDS=$$seeds"; \
	  cargo run --release --locked -p ticketlock-sim -- $$seeds

soak:
	cargo build --release --locked --features jemalloc -p ticketlock
	$(ISOLATED) scripts/soak.py --ticketlock "$(TARGET)"/release/ticketlock
	cargo test --release --locked --test long recovery::
	TICKETLOCK_SOAK=400 cargo test --release --locked --test long kept_by_heartbeats -- --nocapture

JOURNEYS = $(CARGO_TEST) --test journeys
JOURNEY_SECONDS ?= 3600
journeys: export TICKETLOCK_JOURNEY_SECONDS = $(JOURNEY_SECONDS)
journeys: test-programs
	$(JOURNEYS) --no-run
	for setup in file background postgres; do \
	  TICKETLOCK_JOURNEY_SETUPS=$$setup $(JOURNEYS) -- --nocapture >"$(TARGET)"/journeys-$$setup.log 2>&1 & runs="$${runs:-} $$!"; \
	done; status=0; for run in $$runs; do wait $$run || status=$$?; done; cat "$(TARGET)"/journeys-*.log; exit $$status
	@echo "make journeys: passed"

abuse:
	scripts/prepare.sh test
	cargo build --release --locked --features jemalloc -p ticketlock
	$(ISOLATED) "$(TARGET)"/venv/bin/python scripts/abuse/main.py
	$(ISOLATED) "$(TARGET)"/venv/bin/python scripts/abuse/main.py --with-tokens heartbeats holds resets lost_locks unread_requests

defects:
	scripts/prepare.sh check
	scripts/prepare.sh test
	scripts/defects.py $(ARGUMENTS)

action:
	scripts/prepare.sh action
	npm run build --prefix pipelines/github --silent

GENERATOR_FILES = proto/ticketlock/v1/* proto/generated/* crates/content/proto/ticketlock/refcount/v1/* crates/content/generated/*
generate: action
	UPDATE_GENERATED=1 cargo check --locked -p ticketlock-proto-check
	sha256sum $(sort $(wildcard $(GENERATOR_FILES))) >tools/proto-check/SHA256SUMS
	UPDATE_GENERATED=1 cargo test --locked -p ticketlock -p ticketlock-features --lib openapi
	cp proto/generated/descriptors.bin clients/python/src/ticketlock/
	cp grafana/alerts.yml packaging/helm/ticketlock/files/
	cp grafana/dashboards/ticketlock.json packaging/helm/ticketlock/files/dashboard.json
	UPDATE_GENERATED=1 clients/go/generate.sh "$(TARGET)"/clients/go
	$(MAKE) reference

reference: build
	$(ISOLATED) scripts/reference.py "$(TARGET)"/debug/ticketlock

fix:
	scripts/prepare.sh lint
	cargo clippy --workspace --all-targets --locked --fix --allow-dirty --allow-staged
	scripts/format.sh

image:
	$(RUN_SUITE) image
	@echo "make image: passed"

deb:
	$(ISOLATED) scripts/deb.sh

release:
	$(ISOLATED) scripts/release.sh $(ARCHITECTURES)

# On GitHub, the hosts of the tests need the disk space of the builds.
package: release
ifdef GITHUB_ACTIONS
	rm -rf "$(TARGET)"/{arm64,dist,x86_64-unknown-linux-gnu}
endif
	$(RUN_SUITE) package
	$(RUN_SUITE) image
	@echo "make package: passed"

bench:
	scripts/prepare.sh bench
	scripts/bench.sh
	$(ISOLATED) scripts/compare.sh --plot "$(TARGET)"/performance.svg
	$(MAKE) bench-waiting ARGUMENTS='--plot docs/waiting.svg'

bench-throughput:
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	cargo build --profile dist --locked -p ticketlock-benches --bin ticketlock-benches
	$(ISOLATED) python3 -B tools/benches/clients/throughput.py $(ARGUMENTS)

bench-waiting:
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	cd tools/benches/clients/waiters && go vet . && go build -o "$(TARGET)"/benches/waiters .
	$(ISOLATED) python3 -B tools/benches/clients/waiting.py $(ARGUMENTS)

bench-programs:
	scripts/prepare.sh test
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	npm run build --prefix tools/benches/clients/typescript --silent
	tools/benches/clients/go/build.sh "$(TARGET)"/benches/go
	tools/benches/clients/java/build.sh "$(TARGET)"/benches/java

bench-arrivals: bench-programs
	cargo build --profile dist --locked -p ticketlock-benches --bin ticketlock-benches
	$(ISOLATED) "$(TARGET)"/venv/bin/python -B tools/benches/clients/arrivals.py $(ARGUMENTS)

bench-clients: bench-programs
	$(ISOLATED) "$(TARGET)"/venv/bin/python -B tools/benches/clients/compare.py $(ARGUMENTS)

bench-failover:
	scripts/prepare.sh test
	cargo build --locked --workspace --example rust_work_agent
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	$(ISOLATED) PYTHONPATH=tools/benches:tests/python "$(TARGET)"/venv/bin/python -B -m failover \
	  $(BASELINE) "$(TARGET)"/dist/ticketlock $(ARGUMENTS)
