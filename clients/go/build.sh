#!/usr/bin/env bash
# build.sh OUTPUT_FOLDER: builds the programs `agent` and `example` for the tests. It uses the packages of Debian that scripts/prepare.sh
# installs, instead of downloading modules. It also checks the generated code in v1/, or updates it if UPDATE_GENERATED is set.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"
export GO111MODULE=off GOPATH=$output:/usr/share/gocode GOCACHE=$output/cache
module=$output/src/ticketlock
rm -rf "$module"
mkdir -p "$module"

# A descriptor set has no comments, so the code only changes with the API itself.
api=(ticketlock/v1/{lock,session,service}.proto)
protoc -I ../../proto --include_imports -o "$output/api.bin" "${api[@]}"
protoc --descriptor_set_in="$output/api.bin" --go_out="$output/src" --go-grpc_out="$output/src" "${api[@]}"
if [ -n "${UPDATE_GENERATED:-}" ]; then cp -r "$module/v1" .; fi
if ! diff -rq "$module/v1" v1; then
  echo "clients/go/v1 is out of date: run \`UPDATE_GENERATED=1 $0 $1\`" >&2
  exit 1
fi

cp -r ./*.go internal "$module"
sed -n '/^```go$/,/^```$/{//!p}' README.md >"$output/main.go"
cd "$output"
go build -o agent ticketlock/internal/agent
go build -o example main.go
