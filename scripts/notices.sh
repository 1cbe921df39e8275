#!/usr/bin/env bash
# Prints the licences and notices of the Rust libraries in the program for Linux, which cargo-3pl collects from their sources.
# The Dockerfile runs this, too, so it needs only Rust.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools
cargo install --quiet --locked --debug --root "$tools" cargo-3pl@0.2.0

# In our workspace, the tool would also list the libraries of tests and benchmarks. So it gets a package that only depends on the program.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
ln -s "$PWD" "$work/source"
cp Cargo.lock "$work"
cat >"$work/Cargo.toml" <<END
package = { name = "notices", edition = "2024" }
lib.path = "unused.rs"
dependencies.ticketlock = { path = "source", features = ["jemalloc"] }
workspace.exclude = ["source"]
END

standard_library=$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html
cd "$work"
platforms=({x86_64,aarch64}-unknown-linux-gnu)

# The tool overlooks names such as LICENSE.httprouter and COPYRIGHT, but takes further files from a folder for each crate.
cargo metadata --quiet --format-version 1 "${platforms[@]/#/--filter-platform=}" |
  grep -oP '"manifest_path":"\K[^"]*(?=/Cargo.toml)' | while read -r crate; do
  find "$crate" -maxdepth 1 -type f \( -iname 'copyright*' -o -iname 'license*.*' ! -name '*.md' ! -name '*.txt' \) \
    -exec install -D -t "further/${crate##*/}" {} +
done

printf 'The program ticketlock is built with the following libraries.\n\n'
# It warns of crates without a licence file. The release's gate checks that another crate of the same project has one.
"$tools/bin/cargo-3pl" --target "${platforms[0]}" --target "${platforms[1]}" --source further

# The toolchain has the notices of the standard library only as HTML.
sed -E "s/<[^>]*>//g; s/ +$//; s/&#34;/\"/g; s/&#39;/'/g; s/&#60;/</g; s/&#62;/>/g" "$standard_library" | cat --squeeze-blank
