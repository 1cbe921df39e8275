#!/usr/bin/env bash
# Runs the linters on all code and the type checkers on everything except tests. It changes no source files.
#
# The Python and TypeScript files in tools/lint/unchecked.txt are older than these checks. Do not add files to that list.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${CARGO_TARGET_DIR:-target}")
PATH=$target/lint/bin:$PWD/tools/lint/node_modules/.bin:$PATH
all=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard | grep -vxFf tools/lint/unchecked.txt)
sources=$(grep -vE '(^|/)tests?/' <<<"$all")

# check FILES PATTERN COMMAND…: runs the command with those files that match.
check() {
  echo "lint: $3"
  sed -En "/$2/p" <<<"$1" | xargs --no-run-if-empty --delimiter='\n' "${@:3}"
}

scripts/stray_tests.py
scripts/defects.py --check-patterns
check "$all" '\.pyi?$' ruff check --quiet --no-cache --config tools/lint/ruff.toml
check "$all" '\.[cm]?tsx?$' eslint --max-warnings 0 --config tools/lint/eslint.config.js
check "$all" '^src\/.*\.js$' eslint --max-warnings 0 --config tools/lint/eslint.config.js
check "$sources" '\.pyi?$' mypy --strict --follow-imports silent --ignore-missing-imports --cache-dir "$target/lint/cache"
check "$sources" '\.[cm]?tsx?$' tsc --noEmit --strict --skipLibCheck --target ES2025 --lib ES2025,ESNext.Disposable --module NodeNext \
  --types node --typeRoots clients/typescript/node_modules/@types
tools/lint/go.sh
tools/lint/java.sh
cargo clippy --workspace --all-targets --locked -- -D warnings
# `--all-targets` leaves out the tests with `test = false`.
further=$(scripts/run_tests.py --targets)
read -ra further <<<"$further"
cargo clippy --workspace "${further[@]}" --locked -- -D warnings
cargo clippy --workspace --features ticketlock/portable --bin ticketlock --locked -- -D warnings
cargo clippy --workspace --features ticketlock-fuzz/shuttle --test interleavings --locked -- -D warnings
