// Reads a client's endpoints and credentials from its arguments and the environment. Errors about credentials name the setting, but never
// a secret.

import { X509Certificate } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { resolve } from "node:path";
import * as tls from "node:tls";

import { readPem, readText } from "./files.js";
import type { Invitation } from "./invitation.js";

/** The version is hard-coded because a bundle has no package.json. A test checks that the two match. */
export const USER_AGENT = "ticketlock-typescript/0.14.0";

/** The system CA bundles of Debian and Alpine, Red Hat, SUSE, and macOS. */
const SYSTEM_FILES = [
  "/etc/ssl/certs/ca-certificates.crt",
  "/etc/pki/tls/certs/ca-bundle.crt",
  "/etc/ssl/ca-bundle.pem",
  "/etc/ssl/cert.pem",
];

/**
 * Save credential files as UTF-8. If one is unusable, the `Client` constructor throws, even if its path comes from the environment. If a file
 * becomes unusable later, the client keeps its previous credentials.
 *
 * TICKETLOCK_INVITATION supplies the access token and the CAs that no option or other variable sets, if it lists all the endpoints.
 */
export interface Credentials {
  /** The access token, if the server requires authentication. Default: TICKETLOCK_TOKEN. */
  token?: string;
  /** Path to a file that contains the access token. You can rotate it while the client runs. Default: TICKETLOCK_TOKEN_FILE. */
  tokenFile?: string;
  /**
   * Path to a PEM file with the CA certificates to trust. Default: TICKETLOCK_CA, or else the CAs bundled with Node.js plus those of the
   * system or SSL_CERT_FILE. On Windows, Node.js before 22.15 ignores the system CAs.
   */
  ca?: string;
  /** Path to a PEM file with the client certificate, for mutual TLS. Default: TICKETLOCK_CERT. */
  cert?: string;
  /** Path to a PEM file with the private key for `cert`. Default: TICKETLOCK_CERT_KEY. */
  certKey?: string;
}

export interface Token {
  /** Empty if there is no token. */
  value: string;
  /** Why the token could not be refreshed. If set, `value` is an earlier token, which may have expired. */
  problem?: string;
}

/** Supplies the access token. Unlike a plain field, it does not reveal the token when logged. */
export interface TokenSource {
  isSet: boolean;
  current(): Token | Promise<Token>;
}

/** Returns the endpoints from the argument, or else those in TICKETLOCK_ENDPOINT. The list can be empty. */
export function listEndpoints(endpoints?: string | string[] | null): string[] {
  endpoints ??= [];
  if (![endpoints].flat().every((url) => typeof url === "string")) {
    throw new TypeError(
      'endpoints: expected a string such as "http://HOST:PORT", or an array of them; pass options as the second argument',
    );
  }
  const given = splitEndpoints(endpoints);
  if (given.length > 0) {
    return given;
  }
  return splitEndpoints(variable("TICKETLOCK_ENDPOINT"));
}

function splitEndpoints(endpoints: string | string[]): string[] {
  const urls = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
  return urls.map((url) => url.trim()).filter(Boolean);
}

export function isLoopback({ hostname }: { hostname: string }): boolean {
  return /^(localhost|\[::1\]|127(\.\d+){3})$/.test(hostname);
}

/** Returns a URL's host and port. An IPv6 address is returned without brackets. */
export function hostAndPort({ hostname, port, protocol }: URL): {
  host: string;
  port: number;
} {
  return {
    host: hostname.replace(/^\[|\]$/g, ""),
    port: Number(port || (protocol === "https:" ? 443 : 80)),
  };
}

export function isEncrypted(url: string): boolean {
  return parseEndpoint(url).protocol === "https:";
}

export function protectsToken(endpoint: URL): boolean {
  return endpoint.protocol === "https:" || isLoopback(endpoint);
}

/** Checks the option types at runtime, because plain JavaScript callers can pass anything. */
export function checkCredentials(options: Credentials): void {
  for (const name of ["token", "tokenFile", "ca", "cert", "certKey"] as const) {
    const value: unknown = options[name] ?? "";
    if (typeof value !== "string") {
      const expected =
        name === "token" ? "a string" : "a file path as a string";
      throw new TypeError(`${name}: expected ${expected}, got ${typeof value}`);
    }
  }
}

export function parseEndpoint(url: string): URL {
  const text = url.includes("://") ? url : `http://${url}`;
  if (!URL.canParse(text) || !/^https?:\/\/[^/]+:\d+(\/|$)/.test(text)) {
    throw new TypeError(
      `endpoint "${url}": expected http://HOST:PORT or https://HOST:PORT`,
    );
  }
  return new URL(text);
}

/** Returns the source for an access token that is given as a string or in a file. The file is reread on every use. */
export function tokenSource(
  options: Credentials,
  endpoints: URL[],
  invitation?: Invitation,
): TokenSource {
  // Either option takes precedence over both variables.
  const tokenVariable = options.tokenFile ? "" : variable("TICKETLOCK_TOKEN");
  const fileVariable =
    options.token === undefined ? variable("TICKETLOCK_TOKEN_FILE") : "";
  let token = cleanToken(
    options.token ?? tokenVariable,
    "token (TICKETLOCK_TOKEN)",
  );
  const file = options.tokenFile ?? fileVariable;
  if (invitation && !token && !file && options.token === undefined) {
    token = invitation.token;
  }
  if (token || !file) {
    return { isSet: Boolean(token), current: () => ({ value: token }) };
  }
  if (!endpoints.every(protectsToken)) {
    throw new TypeError(
      "tokenFile (TICKETLOCK_TOKEN_FILE): the access token would be sent unencrypted; use https, or remove that setting",
    );
  }

  const path = resolve(file);
  token = readToken(path);
  const current = (): Token => {
    try {
      token = readToken(path);
    } catch {
      // The file may be in the middle of a rotation, so keep the previous token.
    }
    return { value: token };
  };
  return { isSet: true, current };
}

/** Returns a function that supplies the TLS options. It reads the PEM files on first use, and reloads them whenever one has changed. */
export function tlsSource(
  options: Credentials,
  invitation?: Invitation,
): () => tls.ConnectionOptions {
  const ca = absolutePath(options.ca ?? variable("TICKETLOCK_CA"));
  const cert = absolutePath(options.cert ?? variable("TICKETLOCK_CERT"));
  const key = absolutePath(options.certKey ?? variable("TICKETLOCK_CERT_KEY"));
  const invitedCa = options.ca === "" ? undefined : invitation?.ca;
  let context: tls.SecureContext | undefined;
  // The versions of the files from which `context` was loaded.
  let versions = "";
  return () => {
    const authorities = ca ? [ca] : systemFiles();
    const current = [...authorities, cert, key].map(versionOf).join();
    if (!context || current !== versions) {
      try {
        const trusted = ca
          ? readAuthorities(ca)
          : (invitedCa ?? defaultAuthorities());
        context = loadContext(trusted, cert, key);
        versions = current;
      } catch (error) {
        // Keep the previous context if a reload fails, because the files may be in the middle of a rotation.
        if (!context) {
          throw error;
        }
      }
    }
    return { secureContext: context };
  };
}

/** Makes a path absolute, so that a later change of the working directory does not affect it. An empty path stays empty. */
function absolutePath(file: string): string {
  return file ? resolve(file) : "";
}

/** Returns a fingerprint that changes whenever the file does. */
function versionOf(file: string): string {
  try {
    const { ino, size, ctimeMs } = statSync(file);
    return `${ino} ${size} ${ctimeMs}`;
  } catch {
    return "";
  }
}

/** Creates a TLS context. `ca` is PEM text, and the client certificate is optional. */
function loadContext(
  ca: string | string[],
  certFile: string,
  keyFile: string,
): tls.SecureContext {
  if (!certFile && !keyFile) {
    return tls.createSecureContext({ ca });
  }

  const setting = "cert and certKey (TICKETLOCK_CERT, TICKETLOCK_CERT_KEY)";
  if (!certFile || !keyFile) {
    throw new TypeError(`${setting}: only one of them is set; set both`);
  }
  const cert = readPem(certFile, setting);
  const key = readPem(keyFile, setting);
  try {
    return tls.createSecureContext({ ca, cert, key });
  } catch {
    throw new TypeError(
      `${setting}: invalid content; expected a PEM certificate and its unencrypted private key`,
    );
  }
}

function readAuthorities(file: string): string[] {
  const setting = "ca (TICKETLOCK_CA)";
  const certificates = readPem(file, setting)
    .split(/^(?=-----BEGIN )/m)
    .filter((section) => /^-----BEGIN .*CERTIFICATE-----/.test(section));
  if (certificates.length === 0) {
    throw new TypeError(
      `${setting}: invalid content; expected a PEM file with certificates`,
    );
  }

  // Parse each certificate, because Node.js would silently ignore an invalid one.
  for (const [index, certificate] of certificates.entries()) {
    try {
      new X509Certificate(certificate);
    } catch {
      throw new TypeError(
        `${setting}: ${file}: certificate ${index + 1} is truncated or corrupt; copy the file again`,
      );
    }
  }
  return certificates;
}

function defaultAuthorities(): string[] {
  return [
    ...tls.rootCertificates,
    // This also reads the Windows and macOS trust stores.
    ...tls.getCACertificates("system"),
    ...systemFiles().map((file) => readFileSync(file, "utf8")),
  ];
}

/** Returns the paths of the system CA bundle and of NODE_EXTRA_CA_CERTS, if they exist. */
function systemFiles(): string[] {
  const bundle =
    variable("SSL_CERT_FILE") || (SYSTEM_FILES.find(existsSync) ?? "");
  return [bundle, variable("NODE_EXTRA_CA_CERTS")].filter(existsSync);
}

function readToken(file: string): string {
  const setting = "tokenFile (TICKETLOCK_TOKEN_FILE)";
  const token = cleanToken(readText(file, setting), setting);
  if (!token) {
    throw new TypeError(
      `${setting}: the file is empty; use the client.token that \`ticketlock join\` writes`,
    );
  }
  return token;
}

/** Strips what editors and shells add to a token, such as quotes and whitespace, and any `Bearer` prefix. */
export function cleanToken(text: string, setting: string): string {
  // `\s` also matches a byte order mark.
  const token = text.replace(/^[\s"']*(bearer\s[\s"']*)?|[\s"']+$/gi, "");
  if (/[^ -~]/.test(token)) {
    throw new TypeError(
      `${setting}: the access token contains line breaks or invalid characters; use the token that \`ticketlock join\` saves`,
    );
  }
  return token;
}

export function variable(name: string): string {
  return process.env[name]?.trim() ?? "";
}
