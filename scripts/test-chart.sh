#!/usr/bin/env bash
# Runs the tests of the Helm chart, with the program in TICKETLOCK_BIN or that of `make test`. They are not part of `make test`, because
# they need Helm.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/prepare.sh chart
target=$(realpath "${CARGO_TARGET_DIR:-target}")
TICKETLOCK_BIN=$(realpath "${TICKETLOCK_BIN:-$target/debug/ticketlock}")
HELM_BIN=$(realpath --no-symlinks "$(command -v helm || echo "$target/tools/helm/bin/helm")")
export TICKETLOCK_BIN HELM_BIN PROMTOOL_BIN=$target/tools/prometheus/usr/bin/promtool ETCD_BIN=$target/tools/servers/usr/bin/etcd
cd tests/python
"$target/venv/bin/python" -B -m unittest --verbose chart.objects chart.servers
