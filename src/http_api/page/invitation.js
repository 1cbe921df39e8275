// Parses the invitation that `ticketlock invite` prints, whose format is defined in crates/input/src/invitation.rs.
// Errors never quote the input, because it contains a token.

/* global atob */

/**
 * Returns the `token` and `endpoints` of the invitation in `text`, which may be line-wrapped or quoted, or null if
 * there is none. The checksum is not verified, because the page only signs in with the token, which the server checks.
 */
export function readInvitation(text) {
  const line = text.replace(/[^\w.-]/g, "");
  const [, invitation, further] = line.split("tli1_");
  if (invitation === undefined) {
    if (!/^tli\d+_/.test(line)) return null;
    throw new Error(
      "This invitation uses a newer format than this server supports. Paste the access token instead.",
    );
  }
  if (further !== undefined)
    throw new Error("The input contains multiple invitations. Paste only one.");

  const { token, endpoints } = invitationContent(invitation) ?? {};
  if (typeof token !== "string" || !Array.isArray(endpoints))
    throw new Error(
      "This invitation is truncated or corrupt. Copy the whole line again.",
    );
  return { token, endpoints };
}

/** Decodes the part before the checksum. Returns null if it is not Base64url-encoded JSON. */
function invitationContent(invitation) {
  const [encoded] = invitation.split(".");
  try {
    return JSON.parse(atob(encoded.replaceAll("-", "+").replaceAll("_", "/")));
  } catch {
    return null;
  }
}
