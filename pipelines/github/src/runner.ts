// Writes to the log and the files of GitHub's runner. Texts can come from other users of the server, so none of them is trusted.

import { randomUUID } from "node:crypto";
import { appendFileSync } from "node:fs";

export function log(text: string): void {
  // The prefix keeps a text from starting a workflow command with `::`.
  console.log(`Ticketlock: ${toLine(text)}`);
}

export function annotate(level: "warning" | "error", text: string): void {
  console.log(`::${level} title=Ticketlock::${toData(toLine(text))}`);
}

/** Hides a secret in the rest of the job's log. */
export function mask(secret: string): void {
  for (const line of secret.split(/[\r\n]/)) {
    if (line.trim()) {
      console.log(`::add-mask::${toData(line.trim())}`);
    }
  }
}

export function setOutput(name: string, value: string): void {
  appendValue("GITHUB_OUTPUT", name, value);
}

/** Sets an environment variable for the following steps. */
export function exportVariable(name: string, value: string): void {
  appendValue("GITHUB_ENV", name, value);
}

/** Like `exportVariable`, on behalf of the running step whose `GITHUB_ENV` is `file`. It also works if that step fails. */
export function exportVariableOfStep(
  file: string,
  name: string,
  value: string,
): void {
  appendFileSync(file, toEntry(name, value));
}

/** Saves a value for the post step. The runner also keeps it if this step is cancelled. */
export function saveState(name: string, value: string): void {
  appendValue("GITHUB_STATE", name, value);
}

export function savedState(name: string): string {
  return process.env[`STATE_${name}`] ?? "";
}

export function addSummary(heading: string, text: string): void {
  // Markdown has no effect in a line of HTML.
  const html = toLine(text).replace(
    /[&<>]/g,
    (character) => `&#${character.charCodeAt(0)};`,
  );
  append("GITHUB_STEP_SUMMARY", `### ${heading}\n\n<p>${html}</p>\n`);
}

/** Runs the work of a step, and fails the step if that throws. */
export function runStep(work: () => Promise<void>): void {
  work().catch((error: Error) => {
    annotate("error", error.message);
    process.exitCode = 1;
  });
}

/**
 * Removes line breaks, and defuses the legacy `##[` workflow command syntax, which the runner recognizes anywhere in a
 * line.
 */
function toLine(text: string): string {
  return text.replace(/[\p{Cc}\p{Zl}\p{Zp}]+/gu, " ").replaceAll("##[", "## [");
}

/** Escapes `%` in a workflow command's data, because the runner would decode `%0A` as a line break. */
function toData(line: string): string {
  return line.replaceAll("%", "%25");
}

function appendValue(fileVariable: string, name: string, value: string): void {
  append(fileVariable, toEntry(name, value));
}

function toEntry(name: string, value: string): string {
  const delimiter = randomUUID();
  return `${name}<<${delimiter}\n${value}\n${delimiter}\n`;
}

function append(fileVariable: string, text: string): void {
  const file = process.env[fileVariable];
  if (!file) {
    throw new Error(
      `${fileVariable} is not set; run this action as a step of a workflow`,
    );
  }
  appendFileSync(file, text);
}
