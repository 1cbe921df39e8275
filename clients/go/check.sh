#!/usr/bin/env bash
# Runs the checks of the Go client that take too long for `make test`: its tests with the race detector and with the newest libraries, and
# the test of the tracing example. Run `make test-programs` first.
set -euo pipefail
cd "$(dirname "$0")/../.."
CARGO_TARGET_DIR=$(realpath "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR TICKETLOCK_BIN=$CARGO_TARGET_DIR/debug/ticketlock
run=(test -count 1 -parallel 8 .)
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT

echo "go: the race detector"
(cd clients/go && go "${run[@]}" -race)

echo "go: the tracing example"
(cd clients/go/examples/tracing && go "${run[@]}")

echo "go: the newest libraries"
cp -r --parents clients/go tests/client_scenarios/services/endings.txt "$copy"
(cd "$copy/clients/go" && go get google.golang.org/{genproto/googleapis/rpc,grpc,protobuf}@latest golang.org/x/{net,text}@latest && go mod tidy &&
  go list -m google.golang.org/grpc && go "${run[@]}")
