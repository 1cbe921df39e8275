#!/usr/bin/env bash
# Checks the documentation, API style, Dockerfile and alert rules. It changes no source files.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
promtool=$target/tools/prometheus/usr/bin/promtool
venv=$(realpath "$target")/venv/bin

step() { printf '\n== %s\n' "$*"; }

step documentation
RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
step API style
"$venv/buf" lint
step image
"$venv/hadolint" Dockerfile
step alert rules
"$promtool" check rules grafana/alerts.yml
