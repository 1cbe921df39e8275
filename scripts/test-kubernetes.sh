#!/usr/bin/env bash
# Tests the Helm chart on a Kubernetes API server, with Helm 3 and 4. The arguments go to unittest: `-k NAME` selects tests.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/prepare.sh kubernetes
target=$(realpath "${CARGO_TARGET_DIR:-target}")
programs=$target/tools/kubernetes/bin
export KUBECTL_BIN=$programs/kubectl KUBE_APISERVER_BIN=$programs/kube-apiserver KUBE_CONTROLLERS_BIN=$programs/kube-controller-manager
export HELM3_BIN=$target/tools/helm3/bin/helm HELM4_BIN=$programs/helm ETCD_BIN=$target/tools/servers/usr/bin/etcd
cd tests/python
"$target/venv/bin/python" -B -m unittest --verbose "$@" chart.releases
