// Gets the job's OIDC token from GitHub, and replaces it before it expires. The token never leaves the keeper's process
// except in requests to the server.

import { once } from "node:events";
import type { IncomingMessage } from "node:http";
import { Agent, get } from "node:https";
import { json } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const REQUEST_TIMEOUT_MS = 10_000;
const RETRY_MS = 1_000;
const FIRST_ATTEMPTS_MAX = 4;

interface IdToken {
  value: string;
  lifetimeMs: number;
}

/** Returns true if the job has the `id-token: write` permission. */
export function canRequestIdToken(): boolean {
  const { ACTIONS_ID_TOKEN_REQUEST_URL, ACTIONS_ID_TOKEN_REQUEST_TOKEN } =
    process.env;
  return Boolean(
    ACTIONS_ID_TOKEN_REQUEST_URL && ACTIONS_ID_TOKEN_REQUEST_TOKEN,
  );
}

/**
 * Waits for the first token, and returns a function that provides the latest one. Later tokens are fetched in the
 * background, because the client waits only a second for that function.
 */
export async function followIdTokens(audience: string): Promise<() => string> {
  let token = await requestWithRetries(audience, FIRST_ATTEMPTS_MAX);
  void (async () => {
    for (;;) {
      await sleep(Math.max(token.lifetimeMs / 3, RETRY_MS));
      token = await requestWithRetries(audience, Infinity);
    }
  })();
  return () => token.value;
}

async function requestWithRetries(
  audience: string,
  attemptsMax: number,
): Promise<IdToken> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await request(audience);
    } catch (cause) {
      if (attempt === attemptsMax) {
        const text = `failed to get an OIDC token from GitHub; rerun the job (${(cause as Error).message})`;
        throw new Error(text, { cause });
      }
    }
    await sleep(RETRY_MS * Math.min(attempt, 10));
  }
}

async function request(audience: string): Promise<IdToken> {
  const url = `${process.env.ACTIONS_ID_TOKEN_REQUEST_URL}&audience=${encodeURIComponent(audience)}`;
  const sent = get(url, {
    agent: new Agent({ proxyEnv: process.env }),
    headers: {
      authorization: `Bearer ${process.env.ACTIONS_ID_TOKEN_REQUEST_TOKEN}`,
    },
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
  });
  // An error after the headers also fails the body. Without a listener, it would crash the keeper.
  sent.on("error", () => undefined);
  const [response] = (await once(sent, "response")) as [IncomingMessage];
  if (response.statusCode !== 200) {
    response.destroy();
    throw new Error(`HTTP status ${response.statusCode}`);
  }

  // A parser's error can quote the token.
  const token = await readToken(response).catch(() => undefined);
  if (!token || !(token.lifetimeMs > 0)) {
    throw new Error("the response contains no valid token");
  }
  return token;
}

async function readToken(response: IncomingMessage): Promise<IdToken> {
  const { value } = (await json(response)) as { value: string };
  const [, claims] = value.split(".");
  const { iat, exp } = JSON.parse(Buffer.from(claims, "base64url").toString());
  return { value, lifetimeMs: (exp - iat) * 1000 };
}
