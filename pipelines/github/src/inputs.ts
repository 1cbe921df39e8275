// Reads and checks the inputs of action.yml.

import { X509Certificate } from "node:crypto";

import {
  type Invitation,
  listsAll,
  parseInvitation,
} from "../../../clients/typescript/src/invitation.js";
import { git } from "./checkout.js";
import { canRequestIdToken } from "./id-token.js";
import { findShellSyntax, findUnknownInput, isPeriod } from "./mistakes.js";
import { mask } from "./runner.js";

export interface Inputs {
  endpoint: string;
  token: string | undefined;
  /** Set if the job authenticates with its OIDC token. */
  audience: string | undefined;
  /** PEM text. */
  ca: string | undefined;
  key: string;
  sequence: number | undefined;
  once: string | undefined;
  waitMs: number | undefined;
  ttlMs: number | undefined;
  takesMember: boolean;
  continuesOnSkip: boolean;
}

const UNITS_MS: Record<string, number> = {
  ms: 1,
  s: 1_000,
  m: 60_000,
  h: 3_600_000,
};

export function input(name: string): string {
  return process.env[`INPUT_${name.toUpperCase()}`]?.trim() ?? "";
}

/** Throws for the first input that is wrong. */
export function readInputs(): Inputs {
  const invited = invitation();
  const unknown = findUnknownInput();
  if (unknown) {
    throw invalid(unknown.name, `the action has no such input; ${unknown.fix}`);
  }

  const inputs = {
    endpoint: endpoint(invited),
    token: input("token") || invited?.token,
    audience: audience(),
    ca: certificates() ?? invited?.ca,
    key: key(),
    sequence: sequence(),
    once: jobId(),
    waitMs: durationMs("wait"),
    ttlMs: durationMs("ttl"),
    takesMember: choice("pool-member", "true", "false") === "true",
    continuesOnSkip: choice("on-skip", "fail", "continue") === "continue",
  };
  const isJob = inputs.sequence !== undefined || inputs.once !== undefined;
  if (inputs.takesMember && isJob) {
    throw invalid(
      "pool-member",
      "cannot be combined with `sequence` or `once`, which require an exclusive lock; remove `sequence` and `once`",
    );
  }
  return inputs;
}

export function invalid(name: string, problem: string): Error {
  return new Error(`input \`${name}\`: ${problem}`);
}

function required(name: string, expected: string): string {
  const text = input(name);
  if (!text) {
    throw invalid(name, `missing or empty; set it to ${expected}`);
  }
  return text;
}

/**
 * Parses the `invitation` input. Also masks the access token inside it, which the runner does not know to be a secret.
 */
function invitation(): Invitation | undefined {
  const text = input("invitation");
  if (!text) {
    return undefined;
  }
  let invited: Invitation;
  try {
    invited = parseInvitation(text);
  } catch (error) {
    throw invalid("invitation", (error as Error).message);
  }

  mask(invited.token);
  if (invited.expires !== undefined && invited.expires * 1000 <= Date.now()) {
    throw invalid(
      "invitation",
      "the invitation has expired; create a new one with `ticketlock invite` on the server",
    );
  }
  return invited;
}

function endpoint(invited: Invitation | undefined): string {
  if (!invited) {
    return required(
      "endpoint",
      "the server's URL (such as https://HOST:8476), or set the `invitation` input instead (both inputs are empty)",
    );
  }
  const text = input("endpoint") || invited.endpoints.join(",");
  if (!listsAll(invited, text.split(","))) {
    throw invalid(
      "endpoint",
      "the invitation is for a different server; remove either `endpoint` or `invitation`",
    );
  }
  return text;
}

function audience(): string | undefined {
  const text = input("audience");
  if (!text) {
    return undefined;
  }
  if (input("token") || input("invitation")) {
    throw invalid(
      "audience",
      "cannot be combined with `token` or `invitation`; remove the stored secret, and set `endpoint` and `ca`",
    );
  }
  if (!canRequestIdToken()) {
    throw invalid(
      "audience",
      "this job cannot request an OIDC token; add `id-token: write` to its `permissions`. Pull requests from forks never get that permission",
    );
  }
  return text;
}

function certificates(): string | undefined {
  const text = input("ca");
  if (!text) {
    return undefined;
  }
  try {
    new X509Certificate(text);
  } catch {
    throw invalid(
      "ca",
      "invalid certificate; set this input to the contents of the PEM file, including line breaks",
    );
  }
  return text;
}

function key(): string {
  const text = required("key", "the key to lock, such as deploy/web");
  rejectShellSyntax("key", text);
  return text;
}

function jobId(): string | undefined {
  const text = process.env.INPUT_ONCE?.trim() ?? "none";
  if (text === "none") {
    return undefined;
  }
  // An empty text usually comes from an expression with a wrong name.
  if (!text) {
    throw invalid(
      "once",
      "the job ID is empty, so the job would run every time; check its expression, or use `none` for a job without an ID",
    );
  }
  rejectShellSyntax("once", text);
  if (isPeriod(text) || /^\$[A-Z_][A-Z0-9_]*$/.test(text)) {
    throw invalid(
      "once",
      `the job ID "${text}" never changes, so the job would be skipped forever after its first success; compute the ID in an earlier step, and pass that step's output`,
    );
  }
  return text;
}

function rejectShellSyntax(name: string, text: string): void {
  const syntax = findShellSyntax(text);
  if (syntax) {
    throw invalid(
      name,
      `GitHub does not expand ${syntax} in an input, so every run would use that literal text; use an expression such as \${{ env.NAME }}, or the output of an earlier step`,
    );
  }
}

function choice(name: string, ...choices: string[]): string {
  const text = input(name);
  if (text && !choices.includes(text)) {
    throw invalid(name, `expected ${choices.join(" or ")}, got "${text}"`);
  }
  return text;
}

function durationMs(name: string): number | undefined {
  const text = input(name);
  if (!text) {
    return undefined;
  }
  const [, number, unit = "s"] = /^(\d{1,9})(ms|s|m|h)?$/.exec(text) ?? [];
  if (number === undefined) {
    throw invalid(
      name,
      `expected a duration such as 30s, 10m or 1h, got "${text}"`,
    );
  }
  return Number(number) * UNITS_MS[unit];
}

function sequence(): number | undefined {
  const text = input("sequence");
  if (text === "none") {
    return undefined;
  }
  if (text === "commit") {
    return countCommits();
  }
  // An empty text is an error, because it usually comes from an expression with a wrong name.
  if (!/^\d+$/.test(text) || !Number.isSafeInteger(Number(text))) {
    throw invalid(
      "sequence",
      `expected commit, none, or a whole number below 2^53, got "${text}"`,
    );
  }
  return Number(text);
}

function countCommits(): number {
  if (askGit("rev-parse", "--is-shallow-repository") !== "false") {
    throw invalid(
      "sequence",
      "cannot count commits in a shallow clone; set `fetch-depth: 0` for actions/checkout",
    );
  }
  return Number(askGit("rev-list", "--count", "HEAD"));
}

function askGit(...command: string[]): string {
  try {
    return git(...command);
  } catch (error) {
    const { stderr, message } = error as Error & { stderr?: string };
    throw invalid(
      "sequence",
      `failed to count commits with git (${stderr?.trim() || message}); run actions/checkout with \`fetch-depth: 0\` before this step`,
    );
  }
}
