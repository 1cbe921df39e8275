#!/usr/bin/env bash
# build.sh OUTPUT_FOLDER: builds the program `bench` for compare.py.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"
go build -o "$output/bench" .
