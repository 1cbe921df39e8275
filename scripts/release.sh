#!/usr/bin/env bash
# release.sh [x86_64|aarch64]…: builds all files of a release into target/package, with their checksums: see docs/reference/packages.md.
# Without arguments, it builds the program for both architectures. PROFILE=dev is faster.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
output=$target/package
version=$(sed -En 's/^version = "(.*)"/\1/p' Cargo.toml)
read -ra architectures <<<"${*:-x86_64 aarch64}"

fail() { echo "release: $*" >&2 && exit 2; }

for architecture in "${architectures[@]}"; do
  case $architecture in
    x86_64 | aarch64) ;;
    *) fail "unknown architecture '$architecture': expected x86_64 or aarch64" ;;
  esac
  if [ "$architecture" = "$(uname -m)" ]; then continue; fi
  if [ "$architecture" = x86_64 ]; then fail "only an x86-64 machine can build for x86_64: add ARCHITECTURES=aarch64"; fi
  scripts/prepare.sh arm64
done
scripts/prepare.sh release
rm -rf "$output"
mkdir -p "$output"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The chart and the npm package would have the same name.
"$(command -v helm || echo "$target/tools/helm/bin/helm")" package packaging/helm/ticketlock --destination "$work"
chart=$(cd "$work" && echo ticketlock-*.tgz)
mv "$work/$chart" "$output/ticketlock-chart-${chart#ticketlock-}"

(cd clients/typescript && npm pack --silent --pack-destination "$output")

# pip would leave its build files among the sources.
cp -r clients/python "$work/python"
"$target/venv/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$output" "$work/python"

mvn --batch-mode --quiet --file clients/java/modules.xml -Dticketlock.output="$work/java" -Dmaven.test.skip \
  package source:jar-no-fork javadoc:jar
for module in . shedlock spring-boot; do
  jar=$(basename "$work/java/$module"/ticketlock-*-sources.jar -sources.jar)
  cp "$work/java/$module/$jar"{,-sources,-javadoc}.jar "$output"
  cp "clients/java/$module/pom.xml" "$output/$jar.pom"
done

# Most of an optimised build uses only one core, so the architectures are built side by side.
printf '%s\n' "${architectures[@]}" | sort -u | xargs --max-args=1 --max-procs=0 scripts/package.sh

cd "$output"
for file in *; do
  [[ $file = *[-_]"$version"[-_.]* ]] || fail "$file does not have the version $version of Cargo.toml: correct its manifest"
done
sha256sum -- * >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" .
echo "release: version $version is in $output"
