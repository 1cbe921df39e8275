// Asks git about the checkout in the workspace.

import { execFileSync } from "node:child_process";

/** The server limits the size of the metadata. */
const REF_LENGTH_MAX = 200;

/** Returns the output of a git command. Throws if it fails. */
export function git(...command: string[]): string {
  const workspace = process.env.GITHUB_WORKSPACE ?? process.cwd();
  // In a job with a container, the workspace belongs to another user.
  const options = ["-C", workspace, "-c", `safe.directory=${workspace}`];
  return execFileSync("git", [...options, ...command], {
    encoding: "utf8",
    stdio: "pipe",
  }).trim();
}

/** Returns the metadata `commit` and `ref`, which is the branch or tag, as far as they are known. */
export function describeVersion(): Record<string, string> {
  const { GITHUB_EVENT_NAME, GITHUB_SHA, GITHUB_HEAD_REF, GITHUB_REF_NAME } =
    process.env;
  let commit = GITHUB_SHA;
  let ref = GITHUB_HEAD_REF || GITHUB_REF_NAME;

  // These events name the tip of a branch, while the job can check out another version, as a rollback does.
  if (/^(workflow|repository)_/.test(GITHUB_EVENT_NAME ?? "")) {
    const head = tryGit("rev-parse", "HEAD");
    if (head && head !== commit) {
      commit = head;
      ref =
        tryGit("symbolic-ref", "--short", "HEAD") ??
        tryGit("describe", "--tags", "--exact-match");
    }
  }

  const metadata: Record<string, string> = {};
  if (commit) {
    metadata.commit = commit;
  }
  if (ref && ref.length <= REF_LENGTH_MAX) {
    metadata.ref = ref;
  }
  return metadata;
}

function tryGit(...command: string[]): string | undefined {
  try {
    return git(...command);
  } catch {
    return undefined;
  }
}
