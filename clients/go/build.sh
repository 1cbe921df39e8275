#!/usr/bin/env bash
# build.sh OUTPUT_FOLDER: builds the programs for the tests: the agents, and `example`, `example-sigterm` and `example-handler` from the
# README.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"

go build -o "$output/agent" ./internal/agent
go build -o "$output/work-agent" ./internal/workagent
number=0
for name in example example-sigterm example-handler; do
  awk -v wanted=$((++number)) '/^```/ { inside = $0 == "```go" && ++seen == wanted; next } inside' README.md >"$output/$name.go"
  go build -o "$output/$name" "$output/$name.go"
done
