// Hints that are appended to error messages for common TLS and access token misconfigurations.

export const USE_HTTPS = "if the server uses TLS, use an https:// endpoint";
/** With TLS 1.3, a server rejects a client certificate after the client has completed its handshake. */
export const SEE_SERVER_LOG =
  'if the server uses mutual TLS, search its log for "client certificate rejected"';
const JOIN_OR_INVITATION =
  "run `ticketlock join` and load the resulting client.env; if you use TICKETLOCK_INVITATION, check that it is current and lists this endpoint";

/** The server versions published so far report a missing access token only through this message suffix. */
const ANONYMOUS = "clients without a token are anonymous";

export function handshakeRemedy({
  code,
}: NodeJS.ErrnoException): string | undefined {
  switch (code) {
    case "ERR_SSL_WRONG_VERSION_NUMBER":
    case "ERR_SSL_PACKET_LENGTH_TOO_LONG":
      return "if the server does not use TLS, use an http:// endpoint";
    case "CERT_NOT_YET_VALID":
      return "check the clocks of this host and the server";
    case "CERT_HAS_EXPIRED":
      return "run `ticketlock init --renew` on the server, or check this host's clock";
    // The signature check fails if a trusted CA has the same name as the server's CA, but is a different CA.
    case "CERT_SIGNATURE_FAILURE":
    case "DEPTH_ZERO_SELF_SIGNED_CERT":
    case "SELF_SIGNED_CERT_IN_CHAIN":
    case "UNABLE_TO_GET_ISSUER_CERT":
    case "UNABLE_TO_GET_ISSUER_CERT_LOCALLY":
    case "UNABLE_TO_VERIFY_LEAF_SIGNATURE":
      return `set ca (TICKETLOCK_CA) to the server's CA certificate, add that certificate to your TLS configuration, or ${JOIN_OR_INVITATION}`;
    default:
      return undefined;
  }
}

/** Returns a hint for a server error that was caused by a rejected or missing access token. */
export function tokenRemedy(
  reason: string | undefined,
  message: string,
): string | undefined {
  // The server's message about a JWT already says what to check.
  if (reason === "UNAUTHENTICATED" && !message.startsWith("the JWT")) {
    return "check the access token, or get a new one with `ticketlock invite` and `ticketlock join`";
  }
  if (reason === "PERMISSION_DENIED" && message.endsWith(ANONYMOUS)) {
    return `set TICKETLOCK_TOKEN_FILE to an access token file, or ${JOIN_OR_INVITATION}`;
  }
  return undefined;
}
