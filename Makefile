# For each change:
#   run              starts a server (release build).
#   test             runs `cargo test --workspace`, and then test-integration.
#   lint             checks the formatting, and runs the linters and type checkers. It changes no source files.
#   fix              formats the code, and applies automatic fixes.
#   generate         generates the code of the .proto files and the OpenAPI description, and copies files into the packages.
#   reference        generates the reference of commands, settings and metrics in the manual. `generate` includes this.
#   action           builds the bundle of the GitHub Action, which contains the TypeScript client. `generate` includes this.
#
# The stages of continuous integration (.ci/run STAGE) run `cargo test --workspace`, lint, and these:
#   check-format     checks only the formatting.
#   check-dependencies
#                    checks the licences and sources of the Rust dependencies with cargo-deny. Needs micromamba.
#   check-advisories looks these dependencies up in the RustSec database. Needs micromamba, and access to GitHub.
#   test-integration runs the tests that need root, databases or other languages, and opens the stored data of all releases.
#   test-long        runs load, series of faults, journeys and a few seeds of the simulation.
#   test-random      runs all random cases of the rules, the Rust client and deadlocks, of which `cargo test` runs a tenth.
#   test-chart       checks the Helm chart, and starts servers with its arguments and files. Needs helm or micromamba.
#   test-pipelines   runs the GitHub Action and the template for GitLab in emulators and in models of the runners. Needs micromamba.
#   test-crates      compares the public items of the crates with those of the latest release. Needs the whole history.
#
# Before a release:
#   release-checks   runs all of the following, which takes several hours. Needs micromamba.
#   verify           checks documentation, API style and dependencies.
#   compatibility    builds the releases from the history, and tests their crates, clients and servers with this version.
#                    ONLY=NAME selects tests.
#   test-databases   runs the tests of databases on MySQL, Valkey, Redis, a newer PostgreSQL and etcd, and PgBouncer.
#   test-clients     tests the clients for Go and Java with the oldest and the newest libraries, and with Go's race detector.
#   test-stubs       tests examples/stubs in all five languages, and holders in C++ on a busy machine. ONLY=NAME selects tests.
#   test-systems     compiles the crates for macOS, Windows and Linux on arm64.
#   test-kubernetes  installs, upgrades and rolls back the Helm chart on a Kubernetes API server. Needs the whole history.
#   test-outside     builds and runs an application outside of the workspace.
#   test-repeated    repeats each test that races threads or uses real time. ARGUMENTS=--help lists the options.
#   models           checks the schedules of the server's threads, and 20,000 cases of the lock objects.
#   sim              runs the simulation with SEEDS=A..B, or with a single seed.
#   journeys         checks all interfaces and options together for an hour, in three setups at once.
#   soak             runs a server under mixed load for an hour, and then 10,000 locks of one client for twenty minutes.
#   torture          breaks a thousand connections, kills 500 servers under load, and disturbs the machines of an etcd cluster.
#   abuse            attacks servers in fourteen ways and checks that ordinary clients are not affected.
#   defects          adds defects to the code, one after the other, and checks that the tests detect each of them.
#   package          runs `release`, uses each kind of its files, and follows docs/operate/standby.md with them.
#   image            builds the container image without Docker, and tests it.
#
# Others:
#   release          builds all files of a release, with their checksums, into target/package. ARCHITECTURES=x86_64 leaves out arm64.
#   test-programs    builds the tests and the agents of the clients, without running them.
#   samples          records the stored data and the interface of the release VERSION=….
#   bench            runs the benchmarks of the rules, and compares the server with Redis, Valkey, databases and a plain gRPC service.
#   bench-waiting    is the part of `bench` in which 16 clients wait for one lock. ARGUMENTS=--help lists the options.
#   bench-clients    compares the client libraries with Redis locks, and puts them under load. ARGUMENTS=--help lists the options.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
# scripts/prepare.sh links Node.js and Go there if those of the system are too old.
export PATH := $(TARGET)/toolchains:$(PATH)
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = cargo test --locked --workspace
RELEASE_CHECKS = verify compatibility test-databases test-clients test-systems test-kubernetes test-outside test-repeated \
  test-stubs models sim journeys soak torture abuse defects package image
.DEFAULT_GOAL := help
.PHONY: help run test lint fix generate action test-integration test-long test-chart test-pipelines test-crates test-programs \
  test-random release release-checks $(RELEASE_CHECKS) samples bench bench-waiting bench-clients
.PHONY: reference check-format check-dependencies check-advisories

help:
	@sed -n '/^#/!q; s/^# \?//p' Makefile

run:
	cargo run --release --locked -p ticketlock -- serve

test: test-programs
	$(CARGO_TEST)
	scripts/run_tests.py
	@echo "make test: passed"

test-integration: test-programs
	scripts/run_tests.py
	@echo "make test-integration: passed"

test-long: test-programs
	scripts/run_tests.py --long
	@echo "make test-long: passed"

test-random: export TICKETLOCK_ALL_CASES = 1
test-random:
	$(CARGO_TEST) --test rules
	$(CARGO_TEST) --lib session::model::
	$(CARGO_TEST) --test api deadlock::
	@echo "make test-random: passed"

test-databases: test-programs
	scripts/test-databases.sh
	@echo "make test-databases: passed"

test-clients: test-programs
	clients/go/check.sh
	clients/java/check.sh
	@echo "make test-clients: passed"

test-stubs: test-programs
	scripts/prepare.sh stubs
	cd tests/python && TICKETLOCK_BIN=$(TARGET)/debug/ticketlock $(TARGET)/venv/bin/python -B -m unittest --verbose \
	  $(addprefix -k ,$(ONLY)) stub_examples.whole_table stub_examples.busy_machine
	@echo "make test-stubs: passed"

test-chart: test-programs
	scripts/test-chart.sh
	@echo "make test-chart: passed"

test-pipelines: test-programs
	scripts/test-pipelines.sh
	@echo "make test-pipelines: passed"

test-systems:
	scripts/test-systems.sh
	@echo "make test-systems: passed"

test-kubernetes:
	scripts/test-kubernetes.sh
	@echo "make test-kubernetes: passed"

test-programs:
	@scripts/prepare.sh check
	command -v python3 >/dev/null || scripts/prepare.sh test
	scripts/prepare.sh test & scripts/run_tests.py --build; wait $$!

test-crates:
	scripts/prepare.sh crates
	cd tests/released && python3 -B -m unittest --verbose public_items.LatestReleaseTest
	@echo "make test-crates: passed"

release-checks:
	$(MAKE) --keep-going $(RELEASE_CHECKS)
	@echo "make release-checks: passed"

test-outside:
	$(CARGO_TEST) --test long outside::
	@echo "make test-outside: passed"

test-repeated:
	python3 -B scripts/repeat_tests.py $(ARGUMENTS)
	@echo "make test-repeated: passed"

models:
	$(CARGO_TEST) --features ticketlock-fuzz/shuttle --test interleavings
	PROPTEST_CASES=20000 $(CARGO_TEST) --lib leased::state_machine::
	@echo "make models: passed"

RELEASED = cd tests/released && TICKETLOCK_BIN=$(TARGET)/debug/ticketlock PYTHONPATH=../python $(TARGET)/venv/bin/python -B
compatibility: test-programs
	scripts/prepare.sh crates
	scripts/prepare.sh compatibility
	$(RELEASED) -m unittest --verbose $(addprefix -k ,$(ONLY)) public_items.EarlierReleasesTest mixed_versions
	@echo "make compatibility: passed"

samples: test-programs
	$(RELEASED) record.py $(VERSION)

lint:
	scripts/prepare.sh lint
	scripts/lint.sh
	@echo "make lint: passed"

# rustfmt needs no installation, so it runs first.
check-format:
	scripts/format.sh --check rust
	scripts/prepare.sh lint
	scripts/format.sh --check

CARGO_DENY = $(TARGET)/tools/cargo-deny/bin/cargo-deny --locked
check-dependencies:
	scripts/prepare.sh dependencies
	$(CARGO_DENY) check bans licenses sources

check-advisories:
	scripts/prepare.sh dependencies
	$(CARGO_DENY) check advisories

verify: check-dependencies
	scripts/prepare.sh verify
	scripts/verify.sh
	@echo "make verify: passed"

SEEDS ?= 0..1000
sim:
	cargo run --release --locked -p ticketlock-sim -- $(SEEDS)

soak:
	cargo build --release --locked --features jemalloc -p ticketlock
	scripts/soak.py --ticketlock $${CARGO_TARGET_DIR:-target}/release/ticketlock
	cargo test --release --locked --test long recovery::
	TICKETLOCK_SOAK=400 cargo test --release --locked --test long kept_by_heartbeats -- --nocapture

torture:
	TICKETLOCK_CUTS=1000 $(CARGO_TEST) --test load cuts -- --nocapture
	TICKETLOCK_KILLS=500 $(CARGO_TEST) --test long killed -- --nocapture
	cd tests/python && TICKETLOCK_BIN=$(TARGET)/debug/ticketlock \
	  $(TARGET)/venv/bin/python -m unittest etcd_failures

JOURNEYS = $(CARGO_TEST) --test journeys
JOURNEY_SECONDS ?= 3600
journeys: export TICKETLOCK_JOURNEY_SECONDS = $(JOURNEY_SECONDS)
journeys: test-programs
	$(JOURNEYS) --no-run
	for setup in file background postgres; do \
	  TICKETLOCK_JOURNEY_SETUPS=$$setup $(JOURNEYS) -- --nocapture >$(TARGET)/journeys-$$setup.log 2>&1 & runs="$${runs:-} $$!"; \
	done; status=0; for run in $$runs; do wait $$run || status=$$?; done; cat $(TARGET)/journeys-*.log; exit $$status
	@echo "make journeys: passed"

abuse:
	scripts/prepare.sh test
	cargo build --release --locked --features jemalloc -p ticketlock
	$${CARGO_TARGET_DIR:-target}/venv/bin/python scripts/abuse/main.py
	$${CARGO_TARGET_DIR:-target}/venv/bin/python scripts/abuse/main.py --with-tokens heartbeats holds resets lost_locks unread_requests

defects: test-programs
	scripts/defects.py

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
	UPDATE_GENERATED=1 clients/go/build.sh $(TARGET)/clients/go
	$(MAKE) reference

reference:
	cargo build --locked
	scripts/reference.py $(TARGET)/debug/ticketlock

fix:
	scripts/prepare.sh lint
	cargo clippy --workspace --all-targets --locked --fix --allow-dirty --allow-staged
	scripts/format.sh

image:
	scripts/prepare.sh image
	$${CARGO_TARGET_DIR:-target}/venv/bin/python scripts/image.py
	@echo "make image: passed"

release:
	scripts/release.sh $(ARCHITECTURES)

package: release
	scripts/prepare.sh package
	cd tests/python && $(TARGET)/venv/bin/python -B -m unittest --verbose \
	  installation.release_files installation.packages installation.production
	@echo "make package: passed"

bench:
	scripts/prepare.sh bench
	scripts/bench.sh
	scripts/compare.sh --plot docs/performance.svg
	$(MAKE) bench-waiting ARGUMENTS='--plot docs/waiting.svg'

bench-waiting:
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	cd tools/benches/clients/waiters && go vet . && go build -o $(TARGET)/benches/waiters .
	python3 -B tools/benches/clients/waiting.py $(ARGUMENTS)

bench-clients:
	scripts/prepare.sh test
	scripts/prepare.sh bench
	cargo build --profile dist --locked --features jemalloc -p ticketlock
	npm run build --prefix tools/benches/clients/typescript --silent
	tools/benches/clients/go/build.sh $(TARGET)/benches/go
	tools/benches/clients/java/build.sh $(TARGET)/benches/java
	$(TARGET)/venv/bin/python -B tools/benches/clients/compare.py $(ARGUMENTS)
