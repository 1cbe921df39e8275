// The server of a client without an endpoint. Locks on a local server do not exclude those on the team's server, so the client warns if
// the machine was set up for another one.

import { readFileSync, statSync } from "node:fs";
import { homedir, userInfo } from "node:os";

const ENDPOINT = "http://127.0.0.1:8476";
const SAME_SERVER = /^(http:\/\/)?(127\.0\.0\.1|localhost):8476\/?$/;
const ASSIGNMENT =
  /^[^#\w\r\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)/gm;
const FILE_BYTES_MAX = 64 * 1024;
/** These are functions because the first two throw for a user without a name, as in many containers. */
const FOLDERS_OF_JOIN: (() => string)[] = [
  () => `${homedir()}/.config/ticketlock`,
  () => `/etc/ticketlock/users/${userInfo().username}`,
  () => "/etc/ticketlock",
];

let hasWarned = false;

/** Returns the default endpoint. A process warns at most once. */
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
  for (const folder of FOLDERS_OF_JOIN) {
    try {
      const file = `${folder()}/client.env`;
      if (namesOtherServer(file)) {
        return `${file} points to another server; load that file into the environment`;
      }
    } catch {
      // The client works without this file.
    }
  }
  return undefined;
}

function namesOtherServer(file: string): boolean {
  const status = statSync(file);
  // Opening a named pipe would block.
  if (!status.isFile() || status.size > FILE_BYTES_MAX) {
    return false;
  }
  // UTF-16 adds zeros.
  const text = readFileSync(file, "latin1").replaceAll("\0", "");
  const assignments = [...text.matchAll(ASSIGNMENT)];
  return assignments.some(([, value = ""]) => !SAME_SERVER.test(value));
}
