#!/usr/bin/env bash
# build.sh OUTPUT_FOLDER: compiles Bench.java and Many.java with the client and its rivals, unless nothing has changed.
# To run them, use `java @OUTPUT_FOLDER/options Bench`, or `Many ENDPOINT` instead of `Bench`.
set -euo pipefail
output=$(mkdir -p "$1" && realpath "$1")
cd "$(dirname "$0")"
../../../../clients/java/build.sh "$output/client"
checksum=$(cat build.sh pom.xml ./*.java "$output/client/checksum" | sha256sum)
if [ "$(cat "$output/checksum" 2>/dev/null)" = "$checksum" ]; then exit; fi
rm -rf "$output"/{checksum,classes,dependency}

MAVEN_OPTS="-XX:TieredStopAtLevel=1 ${MAVEN_OPTS:-}" mvn --batch-mode --quiet -Dticketlock.output="$output" dependency:copy-dependencies
path=$(printf '%s:' "$output"/{client/classes,client/dependency/*.jar,dependency/*.jar})$output/classes
javac -J-XX:TieredStopAtLevel=1 -proc:none -Xlint:all,-classfile,-path -Werror --release 25 -d "$output/classes" -cp "$path" ./*.java
echo "-cp \"$path\"" >"$output/options"
echo "$checksum" >"$output/checksum"
