#!/usr/bin/env bash
# Builds the program as one file that needs no library, and puts it into target/package with its licences. PROFILE=dev is faster.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
profile=${PROFILE:-dist}
platform=$(rustc --print host-tuple)
mkdir -p "$target/$platform" "$target/package"

# Cargo does not watch this file, so its name has to change with its content.
source=packaging/static/name_services.c
object=$target/$platform/name_services-$(sha256sum "$source" | cut -c-16).o
cc -Wall -Werror -fPIC -c "$source" -o "$object"
# With --target, RUSTFLAGS does not apply to procedural macros, which cannot be static.
RUSTFLAGS="-C target-feature=+crt-static" cargo rustc --locked --profile "$profile" --target "$platform" --bin ticketlock -- \
  -C strip=symbols -C "link-arg=$object"

program=$target/$platform/${profile/#dev/debug}/ticketlock
version=$("$program" version | sed -E 's/^[^0-9]*([0-9.]+).*/\1/;q')
output=$target/package/ticketlock-$version-$(uname -m)-static
install -m 755 "$program" "$output"
{
  echo "This program contains the GNU C Library, from Debian's package libc6-dev $(dpkg-query --show --showformat='${Version}' libc6-dev)."
  echo "To link it with another version of that library, run scripts/build-static.sh in the source of Ticketlock $version."
  tail --lines=+1 LICENSE /usr/share/doc/libc6/copyright /usr/share/common-licenses/LGPL-2.1
} >"$output.licenses.txt"
