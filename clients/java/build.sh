#!/usr/bin/env bash
# build.sh OUTPUT_FOLDER: compiles the client, its modules, the examples and their tests with Maven, unless nothing has changed.
# To run a program, use `java @OUTPUT_FOLDER/options PROGRAM`, or for a module `java @OUTPUT_FOLDER/MODULE/options PROGRAM`.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"
modules=(shedlock spring-boot examples spring-example)
sources=(build.sh ./*.xml src "${modules[@]/%//pom.xml}" "${modules[@]/%//src}" ../../proto/ticketlock)
checksum=$(find "${sources[@]}" -type f | sort | xargs sha256sum | sha256sum)$output
if [ "$(cat "$output/checksum" 2>/dev/null)" = "$checksum" ]; then exit; fi
rm -rf "$output"/{checksum,generated-sources,protobuf-maven-plugin,dependency,*/dependency}

# These options halve the processor time of a short run.
quick="-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
MAVEN_OPTS="$quick ${MAVEN_OPTS:-}" mvn --batch-mode --quiet --file modules.xml -Pexamples -Dticketlock.output="$output" \
  -Dmaven.compiler.failOnWarning -DexcludeGroupIds=io.ticketlock test-compile dependency:copy-dependencies
for module in "$output" "${modules[@]/#/$output/}"; do
  path=$(printf '%s:' "$module"/{classes,test-classes,dependency/*.jar})$output/classes
  case ${module#"$output"} in
    /spring-boot) path+=:$output/shedlock/classes ;;
    /spring-example) path+=:$output/shedlock/classes:$output/spring-boot/classes ;;
  esac
  # Without quotes, other programs can read the last word as the class path.
  if [[ $path = *" "* ]]; then path=\"$path\"; fi
  echo "$quick -cp $path" >"$module/options"
done
echo "$checksum" >"$output/checksum"
