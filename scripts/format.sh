#!/usr/bin/env bash
# format.sh [--check] [LANGUAGE…]: formats the code in these languages, or in all of them. With --check, it changes nothing, and fails if a
# file is not formatted. `scripts/prepare.sh lint` installs the formatters.
#
# It leaves out the files in tools/lint/unchecked.txt, the bundle of the action, and the programs in tests/released, which have checksums.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/lint
PATH=$tools/bin:$PWD/tools/lint/node_modules/.bin:$PATH
files=$(git -c core.quotePath=false ls-files --cached --others --exclude-standard |
  grep -vxFf tools/lint/unchecked.txt | grep -vE '^(tests/released/[0-9][^/]*|pipelines/github/generated)/')

if [ "${1:-}" = --check ]; then
  shift
  check=(--check)
  prettier_mode=(--check)
  java_mode=(--dry-run --set-exit-if-changed)
else
  check=()
  prettier_mode=(--write)
  java_mode=(--replace)
fi
if [ $# = 0 ]; then set -- python go rust web java; fi

# with_files PATTERN COMMAND…: runs the command with the files that match.
with_files() {
  grep -E "$1" <<<"$files" | xargs --delimiter='\n' "${@:2}"
}

for language in "$@"; do
  echo "format: $language"
  case $language in
    python)
      with_files '\.pyi?$' ruff format "${check[@]}" --no-cache --config tools/lint/ruff.toml
      ;;
    go)
      if [ ${#check[@]} = 0 ]; then with_files '\.go$' gofmt -w; fi
      # With -l, gofmt lists the unformatted files, but its exit status is 0.
      unformatted=$(with_files '\.go$' gofmt -l)
      if [ -n "$unformatted" ]; then
        echo "$unformatted" >&2
        exit 1
      fi
      ;;
    rust)
      cargo fmt --all "${check[@]}"
      cargo fmt --manifest-path tests/outside/Cargo.toml "${check[@]}"
      cargo fmt --manifest-path examples/stubs/rust/Cargo.toml "${check[@]}"
      ;;
    web)
      with_files '\.([cm]?[jt]sx?|css|html)$' prettier "${prettier_mode[@]}" --no-config --log-level warn
      ;;
    java)
      # The formatter uses the parser of javac, which the JDK does not export.
      exports=(--add-exports=jdk.compiler/com.sun.tools.javac.{api,code,file,parser,tree,util}=ALL-UNNAMED)
      with_files '\.java$' java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC "${exports[@]}" -cp "$tools/java/dependency/*" \
        com.google.googlejavaformat.java.Main "${java_mode[@]}"
      ;;
    *)
      echo "format: unknown language '$language': expected python, go, rust, web or java" >&2
      exit 2
      ;;
  esac
done
