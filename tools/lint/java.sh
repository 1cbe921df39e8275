#!/usr/bin/env bash
# Runs Checkstyle on the Java files, except the programs of earlier releases. The builds treat the warnings of javac as errors.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/lint/java")
quick=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC)

git ls-files -z --cached --others --exclude-standard '*.java' ':!tests/released' |
  xargs -0 java "${quick[@]}" -cp "$tools/dependency/*" com.puppycrawl.tools.checkstyle.Main -c tools/lint/java/checkstyle.xml
