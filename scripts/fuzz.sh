#!/usr/bin/env bash
# fuzz.sh [SECONDS]: runs each fuzzer of tools/fuzz for this time, with a fresh seed unless SEED is set.
#
# The inputs that reach new code are kept in target/fuzz/found for the next run, and those that fail in tools/fuzz/artifacts.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$target/tools/bin:$PATH
seed=${SEED:-$(shuf -i 1-2000000000 -n 1)}
echo "SEED=$seed"

scripts/prepare.sh fuzz
cargo build --locked --workspace --example seed
"$target/debug/examples/seed"

failed=()
for file in tools/fuzz/fuzz_targets/*.rs; do
  name=$(basename "$file" .rs)
  mkdir -p "$target/fuzz/found/$name"
  # A sanitizer would need a nightly compiler, and our code has no `unsafe`.
  cargo fuzz run --fuzz-dir tools/fuzz --target-dir "$target/fuzz" --sanitizer none --features libfuzzer \
    "$name" "$target/fuzz/found/$name" "tools/fuzz/corpus/$name" -- -seed="$seed" -max_total_time="${1:-120}" || failed+=("$name")
done
echo "fuzz: failed fuzzers: ${failed[*]:-none}"
[ ${#failed[@]} = 0 ]
