#!/usr/bin/env bash
# Unpacks a release from the history into target/releases/VERSION, and builds its program there as `ticketlock`.
set -euo pipefail
cd "$(dirname "$0")/.."
case ${1:-} in
  0.1) commit=0484994 ;;
  0.13) commit=cddaa949 ;;
  *) echo "usage: build-release.sh 0.1|0.13" >&2; exit 2 ;;
esac
releases=$(realpath -m "${CARGO_TARGET_DIR:-target}/releases")
folder=$releases/$1
if [ -x "$folder/ticketlock" ]; then exit; fi
if ! git cat-file -e "$commit^{commit}"; then
  echo "build-release: the commit $commit is missing. Get the whole history with: git fetch --unshallow" >&2
  exit 1
fi
rm -rf "$folder"
mkdir -p "$folder"
# Cargo does not distinguish two trees with the same version. It builds this one because its files get the present time.
git archive "$commit" | tar -x --touch -C "$folder"
# The profiles of this tree build several times as fast.
sed -i '/^\[profile/,$d' "$folder/Cargo.toml"
sed -n '/^\[profile/,$p' Cargo.toml >>"$folder/Cargo.toml"
cargo build --locked --manifest-path "$folder/Cargo.toml" --target-dir "$releases/build" --bin ticketlock
# The multi-key tests in tests/released/mixed_versions.py use this agent.
if [ "$1" != 0.1 ]; then
  cargo build --locked --manifest-path "$folder/Cargo.toml" --target-dir "$releases/build" --example rust_work_agent
  cp "$releases/build/debug/examples/rust_work_agent" "$folder"
fi
cp "$releases/build/debug/ticketlock" "$folder"
# The releases only share their dependencies. Their own crates would fill the disk of a runner on GitHub.
cargo clean --workspace --manifest-path "$folder/Cargo.toml" --target-dir "$releases/build"
