// Reads the line of `ticketlock invite`, whose format src/access/invitation.rs defines. No error quotes the line.

/* global atob */

/**
 * Returns the `token` and the `endpoints` of the invitation in a text, which may be wrapped or quoted, or nothing if there is none.
 * The checksum is not compared, because the page only uses the token, and the server checks that.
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

/** Decodes the part before the checksum. Returns nothing if that is no JSON in Base64 for URLs. */
function invitationContent(invitation) {
  const [encoded] = invitation.split(".");
  try {
    return JSON.parse(atob(encoded.replaceAll("-", "+").replaceAll("_", "/")));
  } catch {
    return null;
  }
}
