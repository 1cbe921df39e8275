#!/usr/bin/env bash
# Runs the Python tests against the binary that cargo just built. They use generated clients, broken networks and real
# Prometheus, nginx and HAProxy servers.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "${CARGO_TARGET_DIR:-target}")
export PATH=$PATH:/usr/sbin:/sbin
export TICKETLOCK_BIN=$target/debug/ticketlock
export PROMETHEUS_BIN=$target/tools/prometheus/usr/bin/prometheus
export PROMTOOL_BIN=$target/tools/prometheus/usr/bin/promtool
export CARGO_TARGET_DIR=$target
export PYTHONDONTWRITEBYTECODE=1
cd tests/python
# Runs two modules in parallel, because most of them spend their time waiting.
printf '%s\n' test_*.py | xargs -P 2 -I {} "$target/venv/bin/python" -m unittest --failfast --verbose {}
