#!/usr/bin/env bash
# test-databases.sh [SERVER…]: runs the tests of databases on other servers than `make test` does.
# A server is etcd-3.5, etcd-3.6, pgbouncer, or PACKAGE=VERSION from conda-forge.
# Needs micromamba, and what `make test-programs` installs and builds.
set -euo pipefail
cd "$(dirname "$0")/.."
command -v micromamba >/dev/null || { echo "test-databases: install micromamba, which downloads the servers" >&2; exit 1; }
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# test_folder FOLDER SELECTION…: runs tests on the server in FOLDER/bin.
test_folder() {
  # The same packages as in run_tests.py, so that nothing is built again.
  TICKETLOCK_TEST_SERVERS=$1 cargo test --locked --no-fail-fast --workspace --test databases "${@:2}"
}

# test_conda PACKAGE=VERSION SELECTION…: installs a server from conda-forge, and runs tests on it.
test_conda() {
  local folder=$target/tools/conda/${1/=/-}
  if [ ! -e "$folder/installed" ]; then
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$1" || return
    touch "$folder/installed"
  fi
  test_folder "$folder" --test failovers "${@:2}"
}

# test_etcd FOLDER: runs the usual tests, and those that need a version in which only root may compact.
test_etcd() {
  test_folder "$1" etcd || return
  ETCD_BIN=$1/bin/etcd scripts/run_tests.py --suite current-etcd
}

scripts/prepare.sh databases
[ $# -gt 0 ] || set -- postgresql=18 mysql-server=8.4 mysql-server=9 valkey-server=9 redis-server=8 redis-server=6.2 etcd-3.5 etcd-3.6 pgbouncer
failed=()
for server in "$@"; do
  echo "test-databases: $server"
  case $server in
    postgresql=*) test_conda "$server" --test long postgres ;;
    mysql-server=*) test_conda "$server" --test system mysql ;;
    redis-server=* | valkey-server=*) test_conda "$server" redis ;;
    etcd-3.[56]) test_etcd "$target/tools/$server" ;;
    pgbouncer) scripts/run_tests.py --suite pgbouncer ;;
    *)
      echo "test-databases: $server is not etcd-3.5, etcd-3.6, pgbouncer, or postgresql, mysql-server, redis-server or valkey-server with =VERSION" >&2
      exit 1
      ;;
  esac || failed+=("$server")
done
echo "test-databases: failed servers: ${failed[*]:-none}"
[ ${#failed[@]} = 0 ]
