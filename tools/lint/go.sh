#!/usr/bin/env bash
# Runs go vet and Staticcheck on the Go client, its tracing example and its benchmark. It changes no source files.
set -euo pipefail
cd "$(dirname "$0")/../.."
version=v0.8.2
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/lint/staticcheck-$version
if [ ! -x "$tools/staticcheck" ]; then GOBIN=$tools go install "honnef.co/go/tools/cmd/staticcheck@$version"; fi
modules=(clients/go clients/go/examples/tracing tools/benches/clients/go)

for module in "${modules[@]}"; do
  echo "lint: go vet and staticcheck in $module"
  (cd "$module" && go mod tidy -diff && go vet ./... && "$tools/staticcheck" ./...)
done
