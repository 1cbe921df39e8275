#!/usr/bin/env bash
# Compares the performance of Ticketlock with that of Redis, Valkey, MariaDB, PostgreSQL, etcd and a plain gRPC service. --help lists the options.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${CARGO_TARGET_DIR:-target}")
cargo build --profile dist --locked --features jemalloc --bin ticketlock
cargo build --profile dist --locked -p ticketlock-benches
export TICKETLOCK_BIN=$target/dist/ticketlock
export TICKETLOCK_SERVERS=$target/tools/servers TICKETLOCK_NEWEST_SERVERS=$target/tools/conda
exec "$target/dist/ticketlock-benches" "$@"
