#!/usr/bin/env bash
# package.sh ARCHITECTURE: the part of release.sh that builds the program. It adds two Debian packages, a wheel, an archive and a static
# program to target/package.
set -euo pipefail
cd "$(dirname "$0")/.."
architecture=$1 profile=${PROFILE:-dist}
platform=$architecture-unknown-linux-gnu
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
output=$target/package
# maturin only takes licence files from the wheel's folder. Each architecture gets a copy, because it has its own standard library.
wheel=packaging/wheel-$architecture
notices=$wheel/NOTICES.txt
work=$(mktemp -d)
trap 'rm -rf "$work" "$wheel"' EXIT
cp -rT packaging/wheel "$wheel"

export CARGO_TARGET_DIR=$target
emulator=() libc=libc6-dev
if [ "$architecture" != "$(uname -m)" ]; then
  export CARGO_TARGET_DIR=$target/arm64
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  emulator=("$target/tools/qemu/usr/bin/qemu-aarch64-static" -L /usr/aarch64-linux-gnu) libc=libc6-dev-arm64-cross
fi
debian_architecture=amd64
if [ "$architecture" = aarch64 ]; then
  debian_architecture=arm64
  # jemalloc aborts on a kernel whose pages are larger than those it was built for. On arm64, they have up to 64 KiB.
  export JEMALLOC_SYS_WITH_LG_PAGE=16
fi

scripts/notices.sh >"$notices"
(cd "$wheel" && "$target/venv/bin/maturin" build --profile "$profile" --target "$platform" --locked --strip \
  --features jemalloc --out "$work")
python3 -m zipfile --extract "$work"/*.whl "$work/wheel"
mv "$work"/*.whl "$output"
CARGO_TARGET_DIR=$target scripts/deb.sh "$debian_architecture" "$work"/wheel/*.data/scripts/ticketlock "$notices" "${emulator[@]}"

version=$(sed -En 's/^version = "(.*)"/\1/p' Cargo.toml)
root=$work/root
dpkg-deb --extract "$output/ticketlock-cli_${version}_$debian_architecture.deb" "$root"
tar -C "$root/usr" --owner=0 --group=0 -czf "$output/ticketlock-$version-$architecture.tar.gz" .

# The static program. Cargo does not watch the object file, so its name has to change with its content.
source=packaging/static/name_services.c
object=$CARGO_TARGET_DIR/$platform/name_services-$(sha256sum "$source" | cut -c-16).o
"$architecture-linux-gnu-gcc" -Wall -Werror -fPIC -c "$source" -o "$object"
# With the same features, only the last crate is compiled again. src/main.rs leaves jemalloc out of this program.
cargo rustc --locked --profile "$profile" --target "$platform" --features jemalloc --bin ticketlock -- \
  -C target-feature=+crt-static -C strip=symbols -C "link-arg=$object"
static=$output/ticketlock-$version-$architecture-static
install -m 755 "$CARGO_TARGET_DIR/$platform/${profile/#dev/debug}/ticketlock" "$static"
{
  echo "This program contains the GNU C Library, from Debian's package $libc $(dpkg-query --show --showformat='${Version}' "$libc")."
  echo "To link it with another version of that library, run \`make release\` in the source of Ticketlock $version."
  tail --lines=+1 LICENSE /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1 "$notices"
} >"$static.licenses.txt"
