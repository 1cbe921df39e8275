#!/usr/bin/env bash
# Compares the performance of Ticketlock with that of Redis, Valkey, MariaDB, PostgreSQL, etcd and a plain gRPC service. --help lists the options.
# With --slow-disk as the first argument, each sync takes 2 ms longer.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${CARGO_TARGET_DIR:-target}")
cargo build --profile dist --locked --features jemalloc -p ticketlock
cargo build --profile dist --locked -p ticketlock-benches
export TICKETLOCK_BIN=$target/dist/ticketlock
export TICKETLOCK_SERVERS=$target/tools/servers TICKETLOCK_NEWEST_SERVERS=$target/tools/conda
if [ "${1:-}" = --slow-disk ]; then
  shift
  # A path in LD_PRELOAD cannot contain a space, which that of the clone may.
  library=$(mktemp --suffix=.so)
  trap 'rm "$library"' EXIT
  cc -shared -fPIC -o "$library" tools/benches/slow_disk.c
  chmod a+rx "$library"
  export LD_PRELOAD=$library
fi
"$target/dist/ticketlock-benches" "$@"
