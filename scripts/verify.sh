#!/usr/bin/env bash
# Checks the documentation, API style, Dockerfile, alert rules and advisories. It changes no source files.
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
step advisories
advisories=${CARGO_HOME:-$HOME/.cargo}/advisory-dbs
if [ -d "$advisories" ]; then
  "$target/tools/cargo-deny/bin/cargo-deny" --locked check advisories --disable-fetch
else
  echo "advisories: NOT CHECKED, because there is no database in $advisories. 'make check-advisories' fetches it."
fi
