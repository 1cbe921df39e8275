#!/usr/bin/env bash
# deb.sh: builds the program for this machine, and adds its two Debian packages to target/package. It needs no root, and only Rust and
# build-essential.
# deb.sh DEBIAN_ARCHITECTURE PROGRAM NOTICES [EMULATOR…]: packages a program that is already built.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
output=$target/package
if ! command -v dpkg-deb >/dev/null; then
  echo "deb: dpkg-deb is missing; on a system without Debian packages, use 'cargo install': see docs/start/install.md" >&2
  exit 2
fi
mkdir -p "$output"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

if [ $# = 0 ]; then
  profile=${PROFILE:-dist} architecture=$(dpkg --print-architecture) program=$work/ticketlock notices=$work/NOTICES.txt emulator=()
  # jemalloc aborts on a kernel whose pages are larger than those it was built for. On arm64, they have up to 64 KiB.
  if [ "$architecture" = arm64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi
  scripts/notices.sh >"$notices"
  cargo build --profile "$profile" --locked --features jemalloc -p ticketlock
  strip -o "$program" "$target/${profile/#dev/debug}/ticketlock"
elif [ $# -ge 3 ]; then
  architecture=$1 program=$2 notices=$3 emulator=("${@:4}")
else
  echo "usage: deb.sh [DEBIAN_ARCHITECTURE PROGRAM NOTICES [EMULATOR…]]" >&2
  exit 2
fi

root=$work/root
install -D -m 755 "$program" "$root/usr/bin/ticketlock"
ticketlock() { "${emulator[@]}" "$root/usr/bin/ticketlock" "$@"; }
version=$(ticketlock version | sed -En '1s/^[^0-9]*([0-9.]+).*/\1/p')
# A newer distribution links the program to newer symbols.
glibc=$(readelf --version-info "$program" | grep -oP 'Name: GLIBC_\K[0-9.]+(?= +Flags: none)' | sort --version-sort | tail -n 1)

install -D -m 644 LICENSE "$root/usr/share/doc/ticketlock/copyright"
install -m 644 "$notices" "$root/usr/share/doc/ticketlock/NOTICES.txt"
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

# deb NAME OTHER DEPENDENCIES DESCRIPTION. Both packages contain the program, so that each can be installed and updated from one file.
deb() {
  cat >"$root/DEBIAN/control" <<END
Package: $1
Version: $version
Architecture: $architecture
Maintainer: Ticketlock <ticketlock@localhost>
Depends: libc6 (>= $glibc), $3
Conflicts: $2
Replaces: $2
Installed-Size: $(du -sk --exclude=DEBIAN "$root" | cut -f1)
Section: net
Priority: optional
Description: fair distributed locks: $4
 Locks with a fair queue, leases and fencing tokens over gRPC, and a command
 line that runs programs under a lock.
END
  # The copied files have the modes of the clone.
  chmod -R u+w,go=u-w "$root"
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
