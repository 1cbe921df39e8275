// Parses an invitation from `ticketlock invite`, whose format crates/input/src/invitation.rs defines. It is a secret, so no error quotes it.
// The GitHub Action also uses this file.

import { createHash, X509Certificate } from "node:crypto";

export interface Invitation {
  endpoints: string[];
  token: string;
  /** The CA certificates as PEM. If absent, the default CAs apply. */
  ca: string | undefined;
  /** Seconds since 1970. */
  expires: number | undefined;
}

interface Content {
  endpoints: string[];
  token: string;
  authorities: string[];
  expires: number | null;
}

const START = "tli1_";
const DAMAGED =
  "the invitation is truncated or corrupt; copy the whole line again";

/**
 * Returns the invitation in the environment if it lists all of the application's own endpoints, so that no other server receives its token.
 * A malformed invitation lists none, and is an error only if it has to supply them.
 */
export function invitationFor(endpoints: string[]): Invitation | undefined {
  // `trim` also removes a byte order mark.
  const text = process.env.TICKETLOCK_INVITATION?.trim();
  if (!text) {
    return undefined;
  }
  try {
    const invitation = parseInvitation(text);
    return listsAll(invitation, endpoints) ? invitation : undefined;
  } catch (error) {
    if (endpoints.length > 0) {
      return undefined;
    }
    throw new TypeError(`TICKETLOCK_INVITATION: ${(error as Error).message}`, {
      cause: error,
    });
  }
}

export function listsAll(invitation: Invitation, urls: string[]): boolean {
  return urls.every((url) => invitation.endpoints.includes(withPort(url)));
}

/** Finds the invitation in a text, which may be wrapped or quoted. */
export function parseInvitation(text: string): Invitation {
  const line = text.replace(/[^\w.-]/g, "");
  const start = line.indexOf(START);
  if (start < 0) {
    throw new Error(
      /^tli\d+_/.test(line)
        ? "the invitation uses a newer format; upgrade the Ticketlock library or action that reads it"
        : `the invitation does not start with ${START}; use the whole line printed by \`ticketlock invite\``,
    );
  }

  const [, content = "", checksum, rest = ""] =
    /^([^.]*)\.(.{8})(.*)/.exec(line.slice(start + START.length)) ?? [];
  if (
    checksum !== createHash("sha256").update(content).digest("hex").slice(0, 8)
  ) {
    throw new Error(DAMAGED);
  }
  if (rest.includes(START)) {
    throw new Error("found multiple invitations; use only one");
  }

  try {
    return decode(content);
  } catch {
    // Discard the original error, because a JSON syntax error quotes its input.
    throw new Error(DAMAGED);
  }
}

function decode(content: string): Invitation {
  const json = Buffer.from(content, "base64url").toString();
  const { endpoints, token, authorities, expires } = JSON.parse(
    json,
  ) as Content;
  const isEncrypted = endpoints.every((url) =>
    /^https:\/\/[\w.:[\]-]+$/.test(url),
  );
  const isToken = typeof token === "string" && /^[!-~]+$/.test(token);
  if (endpoints.length === 0 || !isEncrypted || !isToken) {
    throw new Error(DAMAGED);
  }

  const certificates = authorities.map((der) =>
    new X509Certificate(Buffer.from(der, "base64")).toString(),
  );
  return {
    endpoints: endpoints.map(withPort),
    token,
    ca: certificates.join("") || undefined,
    expires: expires ?? undefined,
  };
}

/** Drops a URL's final slash, and adds the port that an invitation may omit. */
function withPort(url: string): string {
  const trimmed = url.trim().replace(/\/+$/, "");
  return /:\d+$/.test(trimmed) ? trimmed : `${trimmed}:443`;
}
