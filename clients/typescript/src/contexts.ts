// Creates TLS contexts, and remembers their options, because a context cannot be passed to another thread.

import * as tls from "node:tls";

const sources = new WeakMap<tls.SecureContext, tls.SecureContextOptions>();

/** TLS settings in a form that another thread can receive. */
export interface PortableTls {
  /** They accept each certificate, so the thread has to check it with the two other fields. */
  options: tls.ConnectionOptions;
  /** The certificate that the original settings have accepted. */
  fingerprint: string | undefined;
  /** The options have all the rules of the original settings, so a certificate that they verify is trusted, too. */
  canVerify: boolean;
}

export function createContext(
  options: tls.SecureContextOptions,
): tls.SecureContext {
  const context = tls.createSecureContext(options);
  sources.set(context, { ...options });
  return context;
}

/** Converts the settings with which this socket has connected. */
export function toPortable(
  { secureContext, ...settings }: tls.ConnectionOptions,
  socket: tls.TLSSocket,
): PortableTls {
  const source = secureContext && sources.get(secureContext);
  const data = Object.entries({ ...source, ...settings }).filter(
    ([, value]) => typeof value !== "function",
  );
  return {
    options: { ...Object.fromEntries(data), rejectUnauthorized: false },
    fingerprint: socket.getPeerCertificate().fingerprint256,
    canVerify: source !== undefined && !settings.checkServerIdentity,
  };
}
