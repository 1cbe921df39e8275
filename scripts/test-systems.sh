#!/usr/bin/env bash
# Checks that the code compiles for macOS and Windows, builds the program for Linux on arm64, and runs a job under a lock with qemu.
# Arguments select among macos, windows and arm64.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/prepare.sh systems
target=$(realpath "${CARGO_TARGET_DIR:-target}")
tools=$target/tools
export CARGO_TARGET_DIR=$target/systems RUSTC=$tools/systems/bin/rustc ZIG_GLOBAL_CACHE_DIR=$target/systems/zig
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

# compile COMMAND RUST_TARGET ZIG_TARGET ARGUMENTS…
compile() {
  local name=${2//-/_} cc archiver=ar
  cc=$(zig_program "cc-$3" cc -target "$3" -fno-sanitize=undefined)
  if [[ $2 = *-msvc ]]; then archiver=lib; fi
  env "CC_$name=$cc" "AR_$name=$(zig_program $archiver $archiver)" "CARGO_TARGET_${name^^}_LINKER=$cc" \
    "$tools/systems/bin/cargo" "$1" --locked --target "$2" "${@:4}"
}

recipes=(-p ticketlock-client -p ticketlock-recipes -Fticketlock-recipes/{etcd,mysql,postgres,redis,json,yaml,toml})
all=("${recipes[@]}" -pticketlock{,-content,-fencing,-migrate} -Fticketlock-recipes/embedded -Fticketlock-fencing/{client,object-store})

macos() { compile check aarch64-apple-darwin aarch64-macos "${all[@]}"; }

windows() { compile check x86_64-pc-windows-msvc x86_64-windows-gnu "${recipes[@]}"; }

arm64() {
  compile build aarch64-unknown-linux-gnu aarch64-linux-gnu "${all[@]}"
  # The program starts itself again as the supervisor, so the kernel has to know qemu. The namespace keeps that from other processes.
  QEMU=$tools/qemu/usr/bin/qemu-aarch64-static QEMU_LD_PREFIX=$tools/qemu/usr/aarch64-linux-gnu \
    PATH=$CARGO_TARGET_DIR/aarch64-unknown-linux-gnu/debug:$PATH \
    unshare --map-root-user --mount bash -euo pipefail -c "$(declare -f run_job); run_job"
}

run_job() {
  local folder ready token
  folder=$(mktemp -d)
  mkdir "$folder/formats"
  mount -t binfmt_misc none "$folder/formats"
  # The bytes at offset 18 of an ELF file name the processor.
  echo ":arm64:M:18:\\xb7\\x00::$QEMU:F" >"$folder/formats/register"
  coproc server { exec ticketlock serve --store "file:$folder/store" --listen 127.0.0.1:0 --http 127.0.0.1:0 --admin-socket "$folder/admin"; }
  # shellcheck disable=SC2064,SC2154
  trap "kill $server_PID; wait; umount '$folder/formats'; rm -r '$folder'" EXIT
  read -r ready <&"${server[0]}"
  [[ $ready =~ grpc=([^ ]+) ]]
  token=$(ticketlock lock job --endpoint "http://${BASH_REMATCH[1]}" -- printenv TICKETLOCK_FENCING_TOKEN)
  [ "$token" -gt 0 ]
  echo "arm64: a job has run with the fencing token $token"
}

for system in ${*:-macos windows arm64}; do
  case $system in
    macos | windows | arm64) "$system" ;;
    *) echo "unknown system '$system': expected macos, windows or arm64" >&2 && exit 2 ;;
  esac
done
