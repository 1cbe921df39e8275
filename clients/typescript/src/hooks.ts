// Validates the `tokenFunction`, `tls` and `headers` options. Error messages never include their values.

import * as tls from "node:tls";

import { USER_AGENT, type Credentials, type TokenSource } from "./settings.js";
import { TokenFunction } from "./tokens.js";

/** Headers reserved by gRPC or HTTP/2. Names that end in `-bin` are included, because gRPC expects their values to be encoded. */
const RESERVED_HEADER =
  /^(grpc-.*|.*-bin|content-type|content-length|te|host|connection|keep-alive|proxy-connection|transfer-encoding|upgrade|http2-settings)$/;

export interface Hooks {
  /**
   * A function that supplies the access token, for tokens that rotate. Replaces `token`, `tokenFile` and their environment variables.
   *
   * Cache the token in your function: it is called for each connection and unary RPC, after a token is rejected, and every few seconds. The
   * client reconnects whenever the token changes.
   *
   * - If your function throws or takes 1 s or longer, the client falls back to the previous token.
   * - If there is no previous token, or the server rejects it, the client retries as if the server were unreachable.
   * - If your function hangs, the client calls it again after `timeoutMs` (at least 5 s, at most 60 s).
   *
   * Log errors inside your function. The client hides their messages, which could contain secrets.
   */
  tokenFunction?: () => string | Promise<string>;
  /**
   * Node.js TLS options for https endpoints. Replaces `ca`, `cert`, `certKey` and their environment variables.
   *
   * Each server's certificate is verified against its endpoint's hostname, or against `servername` if you set that. The client sets ALPN
   * itself. A value that is not an object, such as `tls: true`, is ignored.
   */
  tls?: tls.ConnectionOptions;
  /**
   * Additional headers to send with every call, for example for a proxy. A `user-agent` header is appended to the client's default user
   * agent. This option is ignored if it is not an object.
   *
   * Headers can contain secrets. If you set any, the client ignores redirects from an https standby server to an http server, unless the
   * target is a loopback address.
   */
  headers?: Record<string, string>;
}

/** Returns a token source that calls `tokenFunction`, if that option is set. */
export function ownTokenSource(
  options: Hooks & Credentials,
  timeoutMs: number,
): TokenSource | undefined {
  const { tokenFunction } = options;
  if (tokenFunction === undefined || tokenFunction === null) {
    return undefined;
  }
  if (typeof tokenFunction !== "function") {
    throw new TypeError(
      `tokenFunction: expected a function, got ${typeof tokenFunction}`,
    );
  }
  if (options.token || options.tokenFile) {
    throw new TypeError(
      "tokenFunction cannot be combined with token or tokenFile; remove one of them",
    );
  }
  return new TokenFunction(tokenFunction, timeoutMs);
}

/** Validates the `tls` option, if it is set, and returns a function that supplies its settings. */
export function ownTlsSource(
  options: Hooks & Credentials,
): (() => tls.ConnectionOptions) | undefined {
  if (!isObject(options.tls)) {
    return undefined;
  }
  checkRecord("tls", options.tls);
  if (options.ca || options.cert || options.certKey) {
    throw new TypeError(
      "tls cannot be combined with ca, cert or certKey; remove one of them",
    );
  }
  const settings = { ...options.tls };
  try {
    settings.secureContext ??= tls.createSecureContext(settings);
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    // eslint-disable-next-line preserve-caught-error -- The cause can quote a private key or its passphrase.
    throw new TypeError(
      `tls: ${code ?? "invalid configuration"}; expected valid options for Node's tls.connect()`,
    );
  }
  return () => settings;
}

/** True if the application authenticates with a header of its own. */
export function hasAuthorization(headers: Hooks["headers"]): boolean {
  return (
    isObject(headers) &&
    Object.keys(headers).some((name) => name.toLowerCase() === "authorization")
  );
}

/** Validates the `headers` option, and returns its entries with lowercase names. */
export function toHeaders(
  headers: Hooks["headers"],
  token: TokenSource,
): Map<string, string> {
  const checked = new Map<string, string>();
  if (!isObject(headers)) {
    return checked;
  }
  checkRecord("headers", headers);
  for (const [spelling, value] of Object.entries(headers)) {
    const name = spelling.toLowerCase();
    // A name with a colon may be a whole header line, so hide the value after the colon.
    const shownName = name.replace(/(?<=.):.*/s, ":…");
    const setting = `headers: ${JSON.stringify(shownName)}`;
    if (!/^[\w.-]+$/.test(name)) {
      throw new TypeError(
        `${setting} is not a valid name; use letters, digits, "-", "_" and "."`,
      );
    }
    if (RESERVED_HEADER.test(name)) {
      throw new TypeError(
        `${setting} is reserved for gRPC or HTTP/2; remove it`,
      );
    }
    if (name === "authorization" && token.isSet) {
      throw new TypeError(
        `${setting} cannot be combined with an access token; remove the header or the token`,
      );
    }
    if (checked.has(name)) {
      throw new TypeError(
        `${setting} is specified more than once; header names are case-insensitive`,
      );
    }
    if (typeof value !== "string" || /[^ -~]/.test(value.trim())) {
      throw new TypeError(
        `${setting} has an invalid value; expected a string of printable ASCII`,
      );
    }
    // HTTP/2 forbids leading and trailing whitespace in a value.
    let text = value.trim();
    if (name === "user-agent") {
      text = `${USER_AGENT} ${text}`.trim();
    }
    checked.set(name, text);
  }
  return checked;
}

/**
 * Non-object values are ignored, because applications pass their own configuration as options, where a field such as `tls: true` is not
 * meant for this client.
 */
function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null;
}

/** Rejects iterables such as `Map` and `Headers`. Their entries are not properties, so they would be treated as empty. */
function checkRecord(name: string, value: object): void {
  if (Symbol.iterator in value) {
    throw new TypeError(`${name}: expected a plain object`);
  }
}
