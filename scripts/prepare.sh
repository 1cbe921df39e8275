#!/usr/bin/env bash
# Installs the dependencies of a target of the Makefile, or only the database servers. If they are installed, it does nothing. The goal
# `check` only says what `make test` needs and this script cannot install.
#
# It only changes the system if it runs as root with INSTALL_PACKAGES=1, as in continuous integration and in the development container.
# Otherwise, it names the missing packages. All else goes into target/, and needs no root: the packages of Prometheus, the databases and
# the proxies are unpacked there, and Python packages get a virtual environment.
set -euo pipefail
cd "$(dirname "$0")/.."
goals="check test servers chart kubernetes pipelines action systems lint verify dependencies"
goals+=" databases stubs image release arm64 package bench fuzz rust python typescript java go"
goal=${1:?"usage: prepare.sh GOAL, with one of these goals: $goals"}
target=${CARGO_TARGET_DIR:-target}
tools=$target/tools
venv=$target/venv
PATH=$PATH:/usr/sbin:/sbin
mkdir -p "$tools"

may_install() {
  [ "${INSTALL_PACKAGES:-}" = 1 ] && [ "$(id -u)" = 0 ]
}

apt_updated=
apt_update() {
  if [ -n "$apt_updated" ]; then return; fi
  if ! grep -qsx VERSION_CODENAME=bookworm /etc/os-release; then
    echo "prepare: '$goal' needs packages of Debian 12. On another system, use the container in .devcontainer." >&2
    exit 1
  fi
  if ! may_install; then
    # With its own package lists, any user can download packages.
    local state
    state=$(realpath "$tools")/apt
    mkdir -p "$state/lists/partial"
    export APT_CONFIG=$state/apt.conf
    printf 'Dir::State::Lists "%s/lists";\nDir::Cache "%s";\n' "$state" "$state" >"$APT_CONFIG"
  fi
  apt-get update -q
  apt_updated=yes
}

# need [COMMAND:]PACKAGE…: installs or names all missing packages. If a command exists, it does not have to come from its package.
need() {
  local entry missing=()
  for entry in "$@"; do
    if [[ $entry = *:* ]]; then
      command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
    else
      dpkg-query --show --showformat='${db:Status-Status}\n' "$entry" 2>/dev/null | grep -x installed >/dev/null || missing+=("$entry")
    fi
  done
  if [ ${#missing[@]} = 0 ]; then return; fi

  if ! may_install; then
    echo "prepare: system packages are missing. Install them, or repeat your command as root with INSTALL_PACKAGES=1:" >&2
    echo "  sudo apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
  fi
  apt_update
  DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "${missing[@]}"
}

# unpack FOLDER PATTERN PACKAGES…: downloads packages with the dependencies that are not installed yet, and unpacks those that match.
unpack() {
  if [ -d "$tools/$1" ]; then return; fi
  apt_update
  local new
  new=$(realpath "$tools")/$1.new
  rm -rf "$new"
  mkdir -p "$new/archives/partial"
  apt-get install -q -y --no-install-recommends --download-only --reinstall -o Debug::NoLocking=1 \
    -o Dir::Cache::archives="$new/archives" "${@:3}"
  for package in "$new"/archives/*.deb; do
    if [[ ${package##*/} =~ ^($2) ]]; then dpkg-deb -x "$package" "$new"; fi
  done
  rm -r "$new/archives"
  mv "$new" "$tools/$1"
}

prometheus() {
  unpack prometheus prometheus_ prometheus
}

servers() {
  unpack servers 'redis|mariadb|galera|postgresql|etcd|lib' redis-server redis-tools mariadb-server mariadb-server-core \
    postgresql-15 postgresql-client-15 etcd-server etcd-client
}

# current_etcd VERSION: builds this etcd from its Go module, because Debian and conda-forge only have older ones.
current_etcd() {
  local folder
  folder=$(realpath "$tools")/etcd-${1%.*}
  if grep -qsxF "$1" "$folder/version"; then return; fi
  rm -rf "$folder"
  mkdir -p "$folder/source"
  cat >"$folder/source/main.go" <<'END'
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
END
  (
    cd "$folder/source"
    go mod init etcd
    go get "go.etcd.io/etcd/server/v3/etcdmain@v$1"
    CGO_ENABLED=0 go build -buildvcs=false -o ../bin/etcd .
  )
  echo "$1" >"$folder/version"
}

# offline_packages NAMES…: makes a copy of the minimal Debian system that can install these packages without a network.
offline_packages() {
  local system=$tools/debian-offline
  if grep -qsxF "$*" "$system/srv/packages/names"; then return; fi
  rm -rf --one-file-system "$system" "$system.new"
  cp -a "$tools/debian" "$system.new"
  # The package lists and the downloads are those of this machine's sources, but the list of installed packages is that of the copy.
  local root
  root=$(realpath "$system.new")
  mkdir -p "$root/srv/packages/partial"
  apt_update
  apt-get install -q -y --no-install-recommends --download-only -o Debug::NoLocking=1 -o Dir::State::status="$root/var/lib/dpkg/status" \
    -o Dir::Cache::archives="$root/srv/packages" "$@"
  (cd "$root/srv/packages" && apt-ftparchive packages . >Packages)
  echo "deb [trusted=yes] file:/srv/packages ./" >"$root/etc/apt/sources.list"
  chroot "$root" apt-get update -q
  echo "$*" >"$root/srv/packages/names"
  mv "$system.new" "$system"
}

# Installs the object store for the tests of the fencing package. All packages are pinned with hashes, and none runs a script.
azurite() {
  toolchain node
  local folder=$tools/azurite
  if cmp -s crates/fencing/tests/azurite/package-lock.json "$folder/installed.json"; then return; fi
  rm -rf "$folder"
  mkdir -p "$folder"
  cp crates/fencing/tests/azurite/{package.json,package-lock.json,.npmrc} "$folder"
  npm ci --prefix "$folder" --silent
  cp "$folder/package-lock.json" "$folder/installed.json"
}

# conda FOLDER PACKAGES…: installs programs from conda-forge, for which Debian has no packages.
conda() {
  if [ -d "$tools/$1/bin" ]; then return; fi
  if ! command -v micromamba >/dev/null; then
    echo "prepare: install micromamba, with which this script installs these packages in $tools: ${*:2}" >&2
    exit 1
  fi
  micromamba create --quiet --yes --prefix "$(realpath "$tools")/$1" --override-channels --channel conda-forge "${@:2}"
}

# has_version MINIMUM COMMAND…: succeeds if the command exists, and prints at least this version.
has_version() {
  local output
  output=$("${@:2}" 2>/dev/null) || return 1
  [[ $output =~ [0-9]+(\.[0-9]+)* ]] || return 1
  printf '%s\n' "$1" "${BASH_REMATCH[0]}" | sort --version-sort --check=quiet
}

# toolchain COMMAND…: fails unless each compiler or runtime on the PATH is recent enough. Debian 12's own packages are too old.
toolchain() {
  local -A minimum=([go]=1.27 [javac]=25 [mvn]=3.10 [node]=26 [python3]=3.15)
  local name argument
  for name in "$@"; do
    argument=--version
    if [ "$name" = go ]; then argument=version; fi
    if has_version "${minimum[$name]}" "$name" "$argument"; then continue; fi
    echo "prepare: '$goal' needs $name ${minimum[$name]} or later on the PATH. Install it, or use the container in .devcontainer." >&2
    exit 1
  done
}

# node_packages FOLDER: installs the packages of its lock file, unless they are newer than that.
node_packages() {
  if ! [ "$1/node_modules" -nt "$1/package-lock.json" ]; then npm ci --prefix "$1" --silent --ignore-scripts; fi
}

typescript() {
  toolchain node
  node_packages clients/typescript
  # The build writes this file last. It deletes the old one first, which would disturb tests that are running.
  local built=clients/typescript/dist/commonjs/package.json
  if [ ! -e "$built" ] || [ -n "$(find clients/typescript/{src,build.js,*.json} -newer "$built")" ]; then
    npm run build --prefix clients/typescript --silent
  fi
  node_packages clients/typescript/examples
  node_packages tools/benches/clients/typescript
}

# Installs Checkstyle and google-java-format.
java_linters() {
  toolchain javac mvn
  local folder
  folder=$(realpath -m "$target/lint/java")
  if cmp -s tools/lint/java/pom.xml "$folder/installed.xml"; then return; fi
  rm -rf "$folder"
  MAVEN_OPTS="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC ${MAVEN_OPTS:-}" mvn --batch-mode --quiet --file tools/lint/java \
    -Dticketlock.output="$folder" dependency:copy-dependencies
  cp tools/lint/java/pom.xml "$folder/installed.xml"
}

# The tests of each client put it behind nginx, and fail over between servers on etcd.
client_surroundings() {
  need curl:curl ip:iproute2 openssl:openssl
  servers
  unpack proxies . nginx haproxy
}

# Builds the clients that cargo does not build.
clients() {
  toolchain go javac mvn
  typescript
  node_packages clients/typescript/test/tools
  clients/java/build.sh "$target/clients/java"
  clients/go/generate.sh "$target/clients/go"
  clients/go/build.sh "$target/clients/go"
}

# Builds grpcurl for the examples of the manual. Debian has no package for it.
grpcurl() {
  if [ -x "$tools/bin/grpcurl" ]; then return; fi
  # Without optimisations, the build takes less time.
  GOBIN=$(realpath "$tools")/bin CGO_ENABLED=0 go install -gcflags='all=-N -l' github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.4
}

# python REQUIREMENTS: installs the packages of a requirements file in the virtual environment.
python() {
  toolchain python3
  local stamp
  stamp=$venv/installed.$(basename "$(dirname "$1")").txt
  if cmp -s "$1" "$stamp"; then return; fi
  if [ ! -x "$venv/bin/python" ]; then python3 -m venv "$venv"; fi
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check -r "$1"
  cp "$1" "$stamp"
}

# crate NAME VERSION: builds a program in a separate target folder, which is deleted because nothing else needs its content.
crate() {
  if [ "$("$tools/bin/$1" --version 2>/dev/null)" = "$1 $2" ]; then return; fi
  # A crate can ask for optimised dependencies even in a debug build, which then takes several times as long.
  cargo install "$1" --locked --debug --version "$2" --root "$tools" --target-dir "$tools/build" \
    --config=profile.dev.{debug,debug-assertions,incremental}=false --config 'profile.dev.package."*".opt-level=0'
  rm -rf "$tools/build"
}

test_packages() {
  # The plugins and libraries for gRPC are for the stubs in docs/reference/grpc.md.
  need ip:iproute2 iptables:iptables strace:strace faketime:faketime curl:curl jq:jq openssl:openssl pgrep:procps git:git \
    wget:wget chromium:chromium certutil:libnss3-tools \
    protobuf-compiler grpc_cpp_plugin:protobuf-compiler-grpc protobuf-compiler-grpc-java-plugin protoc-gen-go protoc-gen-go-grpc \
    libprotobuf-dev libgrpc-java libprotobuf-java libguava-java libgeronimo-annotation-1.3-spec-java
}

# Lists all requirements of `make test` that this machine does not meet.
check() {
  local missing=()
  command -v cargo >/dev/null || missing+=("Rust: the command 'cargo' is missing")
  command -v cc >/dev/null || missing+=("a C compiler: the command 'cc' is missing")
  if ! command -v apt-get >/dev/null || ! grep -qsx VERSION_CODENAME=bookworm /etc/os-release; then
    missing+=("Debian 12, whose packages contain the databases, the proxies and Chromium")
  fi
  [ "$(id -u)" = 0 ] || missing+=("root, to mount file systems and change the network")
  unshare --user true 2>/dev/null || missing+=("user namespaces, in which PostgreSQL runs: 'unshare --user true' fails")
  if [ ${#missing[@]} = 0 ]; then return; fi
  echo "prepare: these tests need the following, which this machine or user does not have:" >&2
  printf '  - %s\n' "${missing[@]}" >&2
  echo "'cargo test --workspace' runs the tests that only need Rust and a C compiler." >&2
  echo "'make test-python' tests one client without root, as do test-go, test-java, test-rust and test-typescript." >&2
  exit 1
}

case $goal in
  check)
    check
    toolchain go javac mvn node python3
    may_install || test_packages
    ;;
  test)
    test_packages
    client_surroundings
    azurite
    clients
    node_packages tests/python
    node_packages examples/stubs/node
    node_packages pipelines/github
    grpcurl
    prometheus
    python tests/python/requirements.txt
    ;;
  rust)
    client_surroundings
    ;;
  python)
    client_surroundings
    python tests/python/requirements.txt
    ;;
  typescript)
    client_surroundings
    typescript
    node_packages clients/typescript/test/tools
    ;;
  java)
    toolchain javac mvn
    client_surroundings
    clients/java/build.sh "$target/clients/java"
    ;;
  go)
    toolchain go
    client_surroundings
    clients/go/build.sh "$target/clients/go"
    ;;
  fuzz)
    need c++:g++
    crate cargo-fuzz 0.13.1
    ;;
  servers)
    servers
    ;;
  databases)
    toolchain go
    current_etcd 3.5.33
    current_etcd 3.6.17
    unpack pgbouncer 'pgbouncer|lib' pgbouncer
    ;;
  stubs)
    need g++ pkg-config libgrpc++-dev ruby ruby-grpc
    ;;
  chart)
    command -v helm >/dev/null || conda helm kubernetes-helm
    need git:git ip:iproute2 openssl:openssl
    servers
    prometheus
    python scripts/requirements.txt
    ;;
  kubernetes)
    conda kubernetes kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4.2
    conda helm3 kubernetes-helm=3.19
    need git:git openssl:openssl faketime:faketime
    servers
    python scripts/requirements.txt
    ;;
  pipelines)
    # GitHub runs the action with Node.js 24.
    conda pipelines act=0.2.87 actionlint=1.7.12 nodejs=24.16.0
    conda compose docker-compose=5.5.1
    need git:git ip:iproute2 openssl:openssl rsync:rsync
    toolchain node
    node_packages tests/pipelines
    node_packages tests/python
    python tests/python/requirements.txt
    ;;
  action)
    toolchain node
    node_packages pipelines/github
    ;;
  systems)
    rustup target add aarch64-apple-darwin aarch64-unknown-linux-gnu x86_64-pc-windows-msvc
    conda systems zig
    ;;
  lint)
    toolchain go
    java_linters
    typescript
    node_packages tools/lint
    venv=$target/lint python tools/lint/requirements.txt
    ;;
  verify)
    prometheus
    python tests/python/requirements.txt
    python scripts/requirements.txt
    ;;
  dependencies)
    conda cargo-deny cargo-deny=0.19.0
    ;;
  image)
    need buildah:buildah debootstrap:debootstrap ip:iproute2
    python scripts/requirements.txt
    ;;
  release)
    command -v helm >/dev/null || conda helm kubernetes-helm
    toolchain javac mvn node
    node_packages clients/typescript
    python scripts/requirements.txt
    ;;
  arm64)
    rustup target add aarch64-unknown-linux-gnu
    need gcc-aarch64-linux-gnu libc6-dev-arm64-cross
    unpack qemu . qemu-user-static
    ;;
  package)
    need debootstrap:debootstrap ip:iproute2 systemd-nspawn:systemd-container apt-ftparchive:apt-utils
    python scripts/requirements.txt
    if [ ! -d "$tools/debian" ]; then
      rm -rf --one-file-system "$tools/debian.new"
      debootstrap --variant=minbase --include=systemd,dbus,procps,cron,sudo,openssl,faketime bookworm "$tools/debian.new"
      mv "$tools/debian.new" "$tools/debian"
    fi
    offline_packages postgresql prometheus prometheus-alertmanager curl openssh-server git
    ;;
  bench)
    need valgrind:valgrind
    toolchain go python3
    servers
    if command -v micromamba >/dev/null; then
      conda conda/redis-server redis-server
      conda conda/valkey-server valkey-server
    fi
    ;;
  *)
    echo "prepare: unknown goal '$goal': expected one of: $goals" >&2
    exit 2
    ;;
esac
