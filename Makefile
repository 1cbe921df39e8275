# For each change:
#   run              starts a server (release build).
#   test             runs `cargo test --workspace`, and then test-integration.
#   test-python, test-typescript, test-java, test-go, test-rust
#                    test one client, without root. ONLY=NAME selects tests, as in all suites of scripts/suites.py.
#   test-all-clients runs the tests in Python that all clients share, except those of proxies.
#   test-tidy        checks the layers of the code, the copies of files, and the links of the manual.
#   check            runs the checks that your edits can affect. SINCE=COMMIT adds the changes since that commit.
#   lint             checks the formatting, and runs the linters and type checkers. It changes no source files.
#   fix              formats the code, and applies automatic fixes.
#   generate         generates the code of the .proto files and the OpenAPI description, and copies files into the packages.
#   reference        generates the reference of commands, settings and metrics in the manual. `generate` includes this.
#   action           builds the bundle of the GitHub Action, which contains the TypeScript client. `generate` includes this.
#   test-integration runs the tests that need root, databases or other languages: both test-quick and test-slow.
#
# CI (.ci/run) runs `cargo test --workspace` and these on every change:
#   check-format     checks only the formatting.
#   check-dependencies
#                    checks the licences and sources of the Rust dependencies with cargo-deny. Needs micromamba.
#   check-lint       runs only the linters and type checkers.
#   test-programs    builds the tests and the agents of the clients, without running them.
#   test-quick       runs the integration tests that QUICK in scripts/suites.py lists.
#
# Each night:
#   nightly-checks   runs those of the following that have no result for this commit, and prints a table. Needs micromamba.
#   test-slow        runs all other integration tests, including new ones.
#   test-long        runs load, series of faults, journeys and a few seeds of the simulation.
#   test-random      is the suite workspace:medium: all random cases, of which `cargo test` runs a tenth.
#   test-chart       checks the Helm chart, and starts servers with its arguments and files. Needs helm or micromamba.
#   test-pipelines   runs the GitHub Action and the template for GitLab in emulators and in models of the runners. Needs micromamba.
#
# Before a release:
#   release-checks   does the same as nightly-checks with the following. CI and nightly-checks must have passed on this commit.
#   verify           checks documentation, API style, the Dockerfile and the alert rules.
#   test-outside     builds and runs an application outside of the workspace.
#   package          runs `release`, uses each kind of its files, and follows docs/operate/standby.md with them.
#   image            is the last part of `package`: it builds the container image from these files, without Docker, and tests it.
#   compatibility    builds the two latest releases from the history, and tests their clients and servers with this version.
#   test-earlier-crates
#                    compares the public API of the crates with that of every release. Needs the whole history.
#   test-kubernetes  installs, upgrades and rolls back the Helm chart on a Kubernetes API server. Needs the whole history.
#
# Each week:
#   scheduled-checks does the same as nightly-checks with the following, which takes many hours.
#   sim              runs the simulation with 3,000 fresh seeds, or with SEEDS=A..B, or with a single seed.
#   journeys         checks all interfaces and options together for an hour, in three setups at once.
#   models           is the suite workspace:full: a fresh seed, the schedules of the server's threads, and 20,000 cases of lock objects.
#   torture          is the suite long:full: a fresh seed, 1,000 broken connections, 500 killed servers, and faults in an etcd cluster.
#   fuzz             runs each fuzzer for two minutes, or for FUZZ_SECONDS.
#   check-advisories looks the Rust dependencies up in the RustSec database. Needs access to GitHub.
#   test-oldest-rust compiles the crates with Rust 1.88.
#   test-oldest-python, test-newest-python, test-newest-node, test-newest-java
#                    test a client with Python 3.10, or with the newest version of its language in conda-forge.
#   test-clients     tests the clients for Go and Java with the oldest and the newest libraries, and with Go's race detector.
#   test-databases   runs the tests of databases on MySQL, Valkey, Redis, a newer PostgreSQL and etcd, and PgBouncer.
#   test-stubs       tests examples/stubs in all five languages, and holders in C++ on a busy machine.
#   test-systems     compiles the crates for macOS, Windows and Linux on arm64, and the tests for macOS.
#   test-portable    runs the tests of the command on Linux, with the code that handles processes and signals on macOS.
#   compatibility-full
#                    does the same as compatibility for all releases.
#   test-dockerfile  builds the container image from source, with the defaults of Podman, and tests it.
#   abuse            attacks servers in fourteen ways and checks that ordinary clients are not affected.
#   soak             runs a server under mixed load for an hour, and then 10,000 locks of one client for twenty minutes.
#   test-repeated    repeats each test that races threads or uses real time. ARGUMENTS=--help lists the options.
#   defects          adds defects to the code, and checks that the tests detect each of them. ARGUMENTS=--help lists the options.
#
# Others:
#   release          builds all files of a release, with their checksums, into target/package. ARCHITECTURES=x86_64 leaves out arm64.
#   build            builds the program without optimisations.
#   samples          records the stored data and the interface of the release VERSION=….
#   bench            runs the benchmarks of the rules, and compares the server with Redis, Valkey, databases and a plain gRPC service.
#   bench-throughput prints uncontended throughput and latency for each store, Redis and etcd. ARGUMENTS=--help lists the options.
#   bench-waiting    is the part of `bench` in which 16 workers wait for one lock. ARGUMENTS=--help lists the options.
#   bench-clients    compares the client libraries with Redis locks, and puts them under load. ARGUMENTS=--help lists the options.
#
# A target names the system packages that it lacks. As root, INSTALL_PACKAGES=1 lets it install them.

export SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
# This path can contain spaces.
TARGET := $(if $(filter /%,$(firstword $(CARGO_TARGET_DIR))),,$(CURDIR)/)$(or $(CARGO_TARGET_DIR),target)
# scripts/prepare.sh links Node.js and Go there if those of the system are too old.
export PATH := $(TARGET)/toolchains:$(PATH)
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = cargo test --locked --workspace
RUN_SUITE = scripts/run_tests.py $(addprefix -k ,$(ONLY)) --suite
# Runs a command without the user's settings for Ticketlock. The suites and the tests in Rust remove them themselves.
ISOLATED = env $(addprefix -u ,$(filter TICKETLOCK_%,$(.VARIABLES)))
SUITES = $(addprefix test-,integration quick slow long chart pipelines earlier-crates outside kubernetes stubs python typescript java go \
  rust all-clients tidy dockerfile oldest-python newest-python newest-node newest-java)
.DEFAULT_GOAL := help
.PHONY: help build run check test lint fix generate reference action check-format check-dependencies check-advisories $(SUITES) test-programs \
  test-random test-databases test-clients test-systems test-oldest-rust test-repeated release-checks scheduled-checks verify package \
  test-portable image compatibility compatibility-full sim journeys models torture fuzz abuse soak defects \
  check-lint nightly-checks release samples bench bench-throughput bench-waiting bench-clients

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
	command -v python3 >/dev/null || scripts/prepare.sh test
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
compatibility compatibility-full:
	cargo build --locked --workspace --bin ticketlock --bin ticketlock-migrate
	$(RUN_SUITE) $(subst -,:,$@)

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

# ticketlock-migrate declares a later version, which its database needs.
OLDEST_RUST = $(TARGET)/tools/oldest-rust/bin
test-oldest-rust:
	scripts/prepare.sh oldest-rust
	RUSTC="$(OLDEST_RUST)/rustc" "$(OLDEST_RUST)/cargo" check --locked --workspace --exclude ticketlock-migrate \
	  --target-dir "$(TARGET)"/oldest-rust
	@echo "make test-oldest-rust: passed"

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

bench-clients:
	scripts/prepare.sh test
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	npm run build --prefix tools/benches/clients/typescript --silent
	tools/benches/clients/go/build.sh "$(TARGET)"/benches/go
	tools/benches/clients/java/build.sh "$(TARGET)"/benches/java
	$(ISOLATED) "$(TARGET)"/venv/bin/python -B tools/benches/clients/compare.py $(ARGUMENTS)
