#!/usr/bin/env bash
# test-databases.sh [PACKAGE=VERSION…]: runs the tests of databases on servers from conda-forge instead of those of Debian.
# Needs micromamba, and the programs that `scripts/prepare.sh test` installs.
set -euo pipefail
cd "$(dirname "$0")/.."
command -v micromamba >/dev/null || { echo "test-databases: install micromamba, which downloads the servers" >&2; exit 1; }
[ $# -gt 0 ] || set -- postgresql=18 mysql-server=8.4 mysql-server=9 valkey-server=9 redis-server=8 redis-server=6.2
failed=()
for package in "$@"; do
  case $package in
    postgresql=*) tests=(--test databases --test failovers --test long postgres) ;;
    mysql-server=*) tests=(--test databases --test failovers --test system mysql) ;;
    redis-server=* | valkey-server=*) tests=(--test databases --test failovers redis) ;;
    *) echo "test-databases: $package is not postgresql, mysql-server, redis-server or valkey-server with =VERSION" >&2; exit 1 ;;
  esac
  folder=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/conda/${package/=/-}")
  if [ ! -e "$folder/installed" ]; then
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$package"
    touch "$folder/installed"
  fi
  echo "test-databases: $package"
  # The same packages as in run_tests.py, so that nothing is built again.
  TICKETLOCK_TEST_SERVERS=$folder cargo test --locked --no-fail-fast --workspace "${tests[@]}" || failed+=("$package")
done
echo "test-databases: failed servers: ${failed[*]:-none}"
[ ${#failed[@]} = 0 ]
