// The default endpoint, for a client that has none configured. Locks on a local server do not exclude locks on the team's server, so the
// client warns if this machine was set up for another server.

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

let hasWarned = false;

/** Returns the default endpoint. Warns, at most once per process, if the machine was set up for another server. */
export function fallbackEndpoint(): string {
  const unused = describeUnusedServer();
  if (unused && !hasWarned) {
    hasWarned = true;
    process.emitWarning(
      `TICKETLOCK_ENDPOINT is not set, so the client uses ${ENDPOINT}, although ${unused}`,
      { code: "TICKETLOCK_LOCAL_SERVER" },
    );
  }
  return ENDPOINT;
}

function describeUnusedServer(): string | undefined {
  if (process.env.TICKETLOCK_INVITATION?.trim()) {
    return "TICKETLOCK_INVITATION points to another server; pass the invitation to `ticketlock join` and load the resulting client.env";
  }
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
