#!/usr/bin/env bash
# Builds two Debian packages, a wheel, an archive and a static program in target/package: see docs/install.md. PROFILE=dev is faster.
set -euo pipefail
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
output=$(realpath -m "$target/package")
rm -rf "$output"
(cd packaging/wheel && CARGO_TARGET_DIR=${output%/*} "${output%/*}/venv/bin/maturin" build --profile "${PROFILE:-dist}" --locked --strip \
  --features jemalloc --out "$output")
python3 -m zipfile --extract "$output"/*.whl "$output/wheel"
root=$output/root program=$output/root/usr/bin/ticketlock
install -D -m 755 "$output"/wheel/*.data/scripts/ticketlock "$program"
version=$("$program" version | sed -E 's/^[^0-9]*([0-9.]+).*/\1/;q')
architecture=$(dpkg --print-architecture)

install -D -m 644 LICENSE "$root/usr/share/doc/ticketlock/copyright"
cp --recursive --parents ./*.md docs {client-rs,clients/*,examples/*,grafana}/README.md crates/*/*.md "$root/usr/share/doc/ticketlock"
# The manual also links to examples and to the definition of the API.
grep -oHP '\]\(\K[^):#]+(?=[)#])' ./*.md docs/*.md {client-rs,clients/*,examples/*,grafana}/README.md crates/*/*.md | while IFS=: read -r page link; do
  cp --recursive --parents "$(realpath --relative-to=. "$(dirname "$page")/$link")" "$root/usr/share/doc/ticketlock"
done
install -d "$root/usr/share/man/man1"
"$program" man "$root/usr/share/man/man1" >/dev/null
gzip -9n "$root"/usr/share/man/man1/*
completions=(bash=bash-completion/completions/ticketlock zsh=zsh/vendor-completions/_ticketlock fish=fish/vendor_completions.d/ticketlock.fish)
for completion in "${completions[@]}"; do
  install -D -m 644 <("$program" completions "${completion%%=*}") "$root/usr/share/${completion#*=}"
done
tar -C "$root/usr" --owner=0 --group=0 -czf "$output/ticketlock-$version-$(uname -m).tar.gz" .

# deb NAME OTHER DEPENDENCIES DESCRIPTION. Both packages contain the program, so that each can be installed and updated from one file.
deb() {
  cat >"$root/DEBIAN/control" <<END
Package: $1
Version: $version
Architecture: $architecture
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

install -D -m 644 packaging/ticketlock.service "$root/lib/systemd/system/ticketlock.service"
# After a change of this file, dpkg asks each administrator who has edited it, which stops an unattended update.
install -m 644 packaging/ticketlock.toml "$root/etc"
install -m 755 packaging/postinst packaging/prerm packaging/postrm "$root/DEBIAN"
echo /etc/ticketlock.toml >"$root/DEBIAN/conffiles"
deb ticketlock ticketlock-cli "libgcc-s1, passwd" "the service and the command"
rm -r "$root" "$output/wheel"

scripts/build-static.sh
