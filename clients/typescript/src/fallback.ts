// The default endpoint, for a client that has none configured. Locks on a local server do not exclude locks on the team's server, so there
// is no default if this machine was set up for another server. The client does not use the files of `ticketlock join` by itself, because
// that would send a developer's test run to production.

import { readFileSync, statSync } from "node:fs";
import { homedir, userInfo } from "node:os";

import { NOT_UTF8 } from "./files.js";

const ENDPOINT = "http://127.0.0.1:8476";
const SAME_SERVER = /^(http:\/\/)?(127\.0\.0\.1|localhost):8476\/?$/;
const ASSIGNMENT =
  /^[^#\w\r\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)/gm;
const FILE_BYTES_MAX = 64 * 1024;
/**
 * The directories in which `ticketlock join` may have written client.env. They are functions because the first two throw if the user has no
 * name, as in many containers.
 */
const CONFIG_DIRECTORIES: (() => string)[] = [
  () => `${homedir()}/.config/ticketlock`,
  () => `/etc/ticketlock/users/${userInfo().username}`,
  () => "/etc/ticketlock",
];

/** Returns the default endpoint. Throws if a file of `ticketlock join` names another server. */
export function fallbackEndpoint(): string {
  const problem = describeOtherServer();
  if (problem) {
    throw new TypeError(
      `no endpoint is configured, but ${problem}, or pass an endpoint (${ENDPOINT} for a local server)`,
    );
  }
  return ENDPOINT;
}

function describeOtherServer(): string | undefined {
  for (const directory of CONFIG_DIRECTORIES) {
    try {
      const file = `${directory()}/client.env`;
      const text = readSmallFile(file);
      if (text.includes("\0")) {
        return `${file} may point to another server, but is ${NOT_UTF8}`;
      }
      if (namesOtherServer(text)) {
        return `${file} points to another server; load that file into the environment`;
      }
    } catch {
      // The file is optional, so ignore any error.
    }
  }
  return undefined;
}

function readSmallFile(file: string): string {
  const status = statSync(file);
  // Opening a named pipe would block.
  if (!status.isFile() || status.size > FILE_BYTES_MAX) {
    return "";
  }
  return readFileSync(file, "utf8");
}

function namesOtherServer(text: string): boolean {
  const assignments = [...text.matchAll(ASSIGNMENT)];
  return assignments.some(([, value = ""]) => !SAME_SERVER.test(value));
}
