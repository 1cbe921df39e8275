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
root=$work/root
install -D -m 755 "$work"/wheel/*.data/scripts/ticketlock "$root/usr/bin/ticketlock"
ticketlock() { "${emulator[@]}" "$root/usr/bin/ticketlock" "$@"; }
version=$(ticketlock version | sed -En '1s/^[^0-9]*([0-9.]+).*/\1/p')

install -D -m 644 LICENSE "$root/usr/share/doc/ticketlock/copyright"
install -m 644 "$notices" "$root/usr/share/doc/ticketlock"
pages=(./*.md design/*.md docs/*.md docs/*/*.md {client-rs,clients/*,examples,examples/*,grafana,tools/benches}/README.md crates/*/*.md proto/*.md)
cp --recursive --parents docs "${pages[@]}" "$root/usr/share/doc/ticketlock"
# The manual also links to examples and to the definition of the API.
grep -oHP '\]\(\K[^):#]+(?=[)#])' "${pages[@]}" | while IFS=: read -r page link; do
  cp --recursive --parents "$(realpath --relative-to=. "$(dirname "$page")/$link")" "$root/usr/share/doc/ticketlock"
done
install -d "$root/usr/share/man/man1"
ticketlock man "$root/usr/share/man/man1" >/dev/null
gzip -9n "$root"/usr/share/man/man1/*
completions=(bash=bash-completion/completions/ticketlock zsh=zsh/vendor-completions/_ticketlock fish=fish/vendor_completions.d/ticketlock.fish)
for completion in "${completions[@]}"; do
  install -D -m 644 <(ticketlock completions "${completion%%=*}") "$root/usr/share/${completion#*=}"
done
tar -C "$root/usr" --owner=0 --group=0 -czf "$output/ticketlock-$version-$architecture.tar.gz" .

# deb NAME OTHER DEPENDENCIES DESCRIPTION. Both packages contain the program, so that each can be installed and updated from one file.
deb() {
  cat >"$root/DEBIAN/control" <<END
Package: $1
Version: $version
Architecture: $debian_architecture
Maintainer: Ticketlock <ticketlock@localhost>
Depends: libc6 (>= 2.34), $3
Conflicts: $2
Replaces: $2
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f1)
Section: net
Priority: optional
Description: fair distributed locks: $4
 Locks with a fair queue, leases and fencing tokens over gRPC, and a command
 line that runs programs under a lock.
END
  dpkg-deb --root-owner-group -Zgzip --build "$root" "$output"
}

install -d "$root/etc/ticketlock"
install -D -m 755 packaging/cli-postinst "$root/DEBIAN/postinst"
deb ticketlock-cli ticketlock libgcc-s1 "the command, without a service"

install -D -m 644 -t "$root/lib/systemd/system" packaging/*.service packaging/*.timer
# After a change of this file, dpkg asks each administrator who has edited it, which stops an unattended update.
install -m 644 packaging/ticketlock.toml "$root/etc"
install -m 755 packaging/{preinst,postinst,prerm,postrm} "$root/DEBIAN"
echo /etc/ticketlock.toml >"$root/DEBIAN/conffiles"
deb ticketlock ticketlock-cli "libgcc-s1, passwd" "the service and the command"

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
