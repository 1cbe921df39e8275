#!/usr/bin/env bash
# Checks that the code compiles for other systems. Arguments select among macos, windows and arm64.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/prepare.sh systems
target=$(realpath "${CARGO_TARGET_DIR:-target}")
tools=$target/tools
export CARGO_TARGET_DIR=$target/systems ZIG_GLOBAL_CACHE_DIR=$target/systems/zig
mkdir -p "$CARGO_TARGET_DIR"

# zig_program NAME ARGUMENTS…: writes a program that calls zig, without the flags for other compilers that cargo and the crate cc add.
zig_program() {
  cat >"$CARGO_TARGET_DIR/$1" <<SCRIPT
#!/usr/bin/env bash
kept=()
while [ \$# -gt 0 ]; do
  case \$1 in
    -arch) shift ;;
    --target=* | -mmacosx-version-min=* | -gfull) ;;
    *) kept+=("\$1") ;;
  esac
  shift
done
exec "$tools/systems/bin/zig" ${*:2} "\${kept[@]}"
SCRIPT
  chmod +x "$CARGO_TARGET_DIR/$1"
  echo "$CARGO_TARGET_DIR/$1"
}

# compile RUST_TARGET ZIG_TARGET ARGUMENTS…
compile() {
  local name=${1//-/_} cc archiver=ar
  cc=$(zig_program "cc-$2" cc -target "$2" -fno-sanitize=undefined)
  if [[ $1 = *-msvc ]]; then archiver=lib; fi
  env "CC_$name=$cc" "AR_$name=$(zig_program $archiver $archiver)" cargo check --locked --target "$1" "${@:3}"
}

recipes=(-p ticketlock-client -p ticketlock-recipes -Fticketlock-recipes/{etcd,mysql,postgres,redis,json,yaml,toml})
all=("${recipes[@]}" -pticketlock{,-content,-fencing,-migrate} -Fticketlock-recipes/embedded -Fticketlock-fencing/{client,object-store})

# Everything that `cargo test --workspace` builds, which enables the features above.
macos() { compile aarch64-apple-darwin aarch64-macos --workspace --all-targets; }

windows() { compile x86_64-pc-windows-msvc x86_64-windows-gnu "${recipes[@]}"; }

arm64() { compile aarch64-unknown-linux-gnu aarch64-linux-gnu "${all[@]}"; }

for system in ${*:-macos windows arm64}; do
  case $system in
    macos | windows | arm64) "$system" ;;
    *) echo "unknown system '$system': expected macos, windows or arm64" >&2 && exit 2 ;;
  esac
done
