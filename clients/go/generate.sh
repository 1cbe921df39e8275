#!/usr/bin/env bash
# generate.sh OUTPUT_FOLDER: checks the generated code in v1/, or updates it if UPDATE_GENERATED is set. It needs Go and protoc.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"

(cd internal/generators && go build -o "$output/" google.golang.org/protobuf/cmd/protoc-gen-go google.golang.org/grpc/cmd/protoc-gen-go-grpc)
generated=$output/generated
rm -rf "$generated"
mkdir "$generated"
# A descriptor set has no comments, so the code only changes with the API itself.
api=(ticketlock/v1/{lock,session,service}.proto)
protoc -I ../../proto --include_imports -o "$output/api.bin" "${api[@]}"
PATH=$output:$PATH protoc --descriptor_set_in="$output/api.bin" --go_out="$generated" --go-grpc_out="$generated" "${api[@]}"
if [ -n "${UPDATE_GENERATED:-}" ]; then cp -r "$generated/ticketlock/v1" .; fi
if ! diff -r --ignore-matching-lines='^//.*protoc  *v[0-9]' "$generated/ticketlock/v1" v1 >/dev/null; then
  echo "clients/go/v1 is out of date: run \`make generate\`" >&2
  exit 1
fi
