#!/usr/bin/env bash
# Runs the checks of the Java client that take too long for `make test`; clients/java/tests/check_builds.py describes them.
# They need `scripts/prepare.sh test`, the server in TICKETLOCK_BIN or in the target folder, and a JDK of version 21 or later.
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR=$target TICKETLOCK_BIN=${TICKETLOCK_BIN:-$target/debug/ticketlock}
export PYTHONPATH=$PWD/tests/python:$PWD/clients/java/tests PYTHONDONTWRITEBYTECODE=1
clients/java/build.sh "$target/clients/java"
"$target/venv/bin/python" -m unittest --verbose "${@:-check_builds}"
