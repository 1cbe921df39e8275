// Compiles the package as ES modules and as CommonJS. It installs the compiler if needed, because npm does not when it installs a folder.

import { execFileSync, execSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";

const compiler = "node_modules/typescript/bin/tsc";
// npm prints the name of a packed file to standard output, so nothing else may go there.
const options = { stdio: ["ignore", process.stderr, process.stderr] };

if (!existsSync(compiler)) {
  // The options of the npm that runs this script are inherited.
  execSync(
    "npm ci --prefix . --include dev --ignore-scripts --no-global --no-dry-run --silent",
    options,
  );
}
rmSync("dist", { recursive: true, force: true });
for (const flags of [
  [],
  [
    "--module",
    "commonjs",
    "--moduleResolution",
    "bundler",
    "--outDir",
    "dist/commonjs",
    "--noCheck",
  ],
]) {
  execFileSync(process.execPath, [compiler, ...flags], options);
}
writeFileSync("dist/commonjs/package.json", '{ "type": "commonjs" }\n');
