// Calls the application's function for the access token, and uses the previous token while that function fails or is slow.

import { afterRunning } from "./clock.js";
import { Unavailable, type TicketlockError } from "./errors.js";
import { cleanToken, type Token, type TokenSource } from "./settings.js";

/** The time from the start of a call of the function after which attempts use the previous token. */
const PREVIOUS_MS = 1_000;
/** The time from the start of a call after which attempts fail, if there is no previous token. */
const FIRST_MS = 5_000;
/** Bound: the time after which a call is given up, also if the client has a longer timeout or none. */
const CALL_MAX_MS = 60_000;
const LATE: Token = {
  value: "",
  problem: "tokenFunction: timed out",
};

export class TokenFunction implements TokenSource {
  readonly isSet = true;
  // Unlike `private` fields, these do not appear if the client is logged.
  readonly #supply: () => unknown;
  #lastValid = "";
  #hasFailed = false;
  /** Set while a call runs. All attempts share it, and so wait no longer than the first one. */
  #result: Promise<Token> | undefined;
  /** The time after which a call is given up, so that the next attempt starts another one. */
  private readonly callMs: number;

  constructor(supply: () => unknown, timeoutMs: number) {
    this.#supply = supply;
    this.callMs = Math.min(Math.max(timeoutMs, FIRST_MS), CALL_MAX_MS);
  }

  /** Throws `Unavailable` if the function has not returned any valid token yet, so that the attempt is repeated. */
  async current(): Promise<Token> {
    const patienceMs = this.#lastValid ? PREVIOUS_MS : FIRST_MS;
    this.#result ??= within(patienceMs, this.call());
    const { problem } = await this.#result;
    if (problem && !this.#lastValid) {
      throw new Unavailable("UNAVAILABLE", problem);
    }
    return { value: this.#lastValid, problem };
  }

  private async call(): Promise<Token> {
    const token = await within(this.callMs, askForToken(this.#supply));
    if (token.value) {
      this.#lastValid = token.value;
    } else if (this.#lastValid && !this.#hasFailed) {
      process.emitWarning(
        `failed to refresh the access token; keeping the current one: ${token.problem}`,
      );
    }
    this.#hasFailed = !token.value;
    this.#result = undefined;
    return token;
  }
}

/** Makes the refusal of an outdated token a temporary error, because the next attempt can have a valid one. */
export function explainRefusal(
  error: TicketlockError,
  tokenProblem: string | undefined,
): TicketlockError {
  if (!tokenProblem || error.reason !== "UNAUTHENTICATED") {
    return error;
  }
  return new Unavailable("UNAVAILABLE", describeRefusal(tokenProblem));
}

export function describeRefusal(tokenProblem: string): string {
  return `${tokenProblem}, and the server rejected the previous token`;
}

/** Returns `LATE` if there is no result in time. */
function within(milliseconds: number, result: Promise<Token>): Promise<Token> {
  return new Promise((resolve) => {
    const cancelTimeout = afterRunning(milliseconds, () => resolve(LATE));
    void result.finally(cancelTimeout).then(resolve);
  });
}

/** Returns the checked result of the function, or an empty token with the problem. */
async function askForToken(supply: () => unknown): Promise<Token> {
  let result: unknown;
  try {
    result = await supply();
  } catch (error) {
    // The message and the fields of the error can contain secrets.
    const kind = error instanceof Error ? error.name : typeof error;
    return { value: "", problem: `tokenFunction: failed with ${kind}` };
  }
  let value: string;
  try {
    value =
      typeof result === "string" ? cleanToken(result, "tokenFunction") : "";
  } catch (error) {
    return { value: "", problem: (error as Error).message };
  }
  if (!value) {
    const problem =
      "tokenFunction: returned an empty token or a value that is not a string";
    return { value, problem };
  }
  return { value };
}
