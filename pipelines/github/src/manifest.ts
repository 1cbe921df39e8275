// Recognizes the post steps of JavaScript actions. The runner starts them like any other step, so only an action's
// action.yml tells them apart.

import { readFileSync } from "node:fs";
import { dirname, isAbsolute, resolve } from "node:path";

import { argumentsOf, environmentOf } from "./processes.js";

/** `pid` is the process that the runner has started for a step. */
export function isPostStep(pid: number): boolean {
  const script = argumentsOf(pid).at(-1) ?? "";
  if (!isAbsolute(script)) {
    return false;
  }

  // The runner appends the manifest's path to the action's directory without resolving `..`, so that is a prefix.
  for (let path = script; path !== "/"; path = dirname(path)) {
    const folder = dirname(path);
    if (scriptsFor("post", folder).includes(resolve(script))) {
      // An action with one script for both stages can only tell them apart by the state that it has saved.
      const isMain = scriptsFor("main", folder).includes(resolve(script));
      return (
        !isMain || environmentOf(pid).some((it) => it.startsWith("STATE_"))
      );
    }
  }
  return false;
}

/** Returns the absolute paths that the action in `folder`, if there is one, declares for a stage. */
function scriptsFor(stage: "main" | "post", folder: string): string[] {
  const manifest =
    read(`${folder}/action.yml`) || read(`${folder}/action.yaml`);
  const entry = new RegExp(`\\b${stage}["']?:[ \\t]*["']?([^\\s"',}]+)`, "g");
  return [...manifest.matchAll(entry)].map(([, path]) => resolve(folder, path));
}

function read(file: string): string {
  try {
    return readFileSync(file, "utf8");
  } catch {
    return "";
  }
}
