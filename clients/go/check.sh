#!/usr/bin/env bash
# Runs the checks of the Go client that take too long for `make test`: its tests with the race detector, with the oldest Go, and with the
# newest libraries, and the test of the tracing example, whose SDKs need a current Go. Run `make test-programs` first.
#
# OLDEST_GO names the program of Go 1.19. The default is that of Debian 12.
set -euo pipefail
cd "$(dirname "$0")/../.."
CARGO_TARGET_DIR=$(realpath "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR TICKETLOCK_BIN=$CARGO_TARGET_DIR/debug/ticketlock
oldest=${OLDEST_GO:-/usr/lib/go-1.19/bin/go}
run=(test -count 1 -parallel 8 .)
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT

echo "go: the race detector"
# It needs cgo, which is off in the Go that scripts/prepare.sh installs.
(cd clients/go && CGO_ENABLED=1 CC=${CC:-cc} go "${run[@]}" -race)

echo "go: $(env -u GOROOT "$oldest" version)"
(cd clients/go && env -u GOROOT "$oldest" "${run[@]}")

echo "go: the tracing example"
(cd clients/go/examples/tracing && go "${run[@]}")

echo "go: the newest libraries"
cp -r --parents clients/go tests/client_scenarios/services/endings.txt "$copy"
(cd "$copy/clients/go" && go get google.golang.org/{genproto/googleapis/rpc,grpc,protobuf}@latest golang.org/x/{net,text}@latest && go mod tidy &&
  go list -m google.golang.org/grpc && go "${run[@]}")
