#!/usr/bin/env bash
# Runs the tests of the GitHub Action and of the template for GitLab, with the program in TICKETLOCK_BIN or that of `make test`. Arguments
# such as `-k matrix` select tests. They are not part of `make test`, because their emulators need micromamba.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/prepare.sh pipelines
target=$(realpath "${CARGO_TARGET_DIR:-target}")
TICKETLOCK_BIN=$(realpath "${TICKETLOCK_BIN:-$target/debug/ticketlock}")
export TICKETLOCK_BIN PYTHONPATH=$PWD/tests/python PYTHONDONTWRITEBYTECODE=1
export PATH=$target/tools/pipelines/bin:$PWD/tests/pipelines/node_modules/.bin:$PATH:/usr/sbin:/sbin
cd tests/pipelines
# In a network of their own, the emulators cannot download anything or look for updates. A user namespace would not
# need root, but `su` does not work in one.
exec unshare --net sh -ec 'ip link set lo up; exec "$@"' sh \
  "$target/venv/bin/python" -m unittest --verbose "$@" action template same_meaning
