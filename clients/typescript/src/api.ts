// The RPCs and messages of proto/ticketlock/v1, limited to the fields that this client uses. All durations are in milliseconds.
// test/api.test.ts checks the field names, numbers and types against the .proto files.

import {
  bytes,
  converted,
  enumeration,
  flag,
  integer,
  message,
  repeated,
  text,
  type Message,
  type ValueOf,
} from "./wire.js";

const duration = converted(
  message({ seconds: [1, integer], nanos: [2, integer] }),
  ({ seconds = 0, nanos = 0 }) => seconds * 1000 + nanos / 1e6,
  (milliseconds) => ({
    seconds: Math.floor(milliseconds / 1000),
    nanos: Math.floor((milliseconds % 1000) * 1e6),
  }),
);
/** Milliseconds since the Unix epoch. A Protobuf timestamp has the same fields as a duration. */
const timestamp = duration;
/** A Protobuf map, which is encoded as a list of entries. */
const entries = repeated(message({ key: [1, text], value: [2, text] }));
const mode = enumeration("EXCLUSIVE", "SHARED", "PERMITS");
const lostReason = enumeration(
  "EXPIRED",
  "DISCONNECTED",
  "REVOKED",
  "MAX_HOLD",
  "NOT_ACKED",
  "STORE_CHANGED",
);
const outcome = message({
  status: [1, enumeration("SUCCESS", "FAILURE", "LOST")],
  note: [2, text],
});

const lockRequest = message({
  key: [1, text],
  requestId: [3, bytes],
  attach: [4, message({ mode: [2, enumeration("OR_CREATE", "ONLY")] })],
  mode: [5, mode],
  permits: [6, integer],
  capacity: [7, integer],
  ttl: [8, duration],
  waitTimeout: [9, duration],
  onDisconnect: [10, enumeration("RELEASE", "GRACE", "LEASE")],
  lockDelay: [14, duration],
  maxHold: [15, duration],
  metadata: [16, entries],
  events: [17, message({ queueUpdates: [1, flag], contended: [2, flag] })],
  minHold: [18, duration],
  newest: [19, flag],
  clientRenews: [20, flag],
  once: [21, text],
  sequence: [22, integer],
  recordRun: [23, flag],
  enclosing: [24, message({ keys: [1, repeated(text)] })],
  reportsDetach: [25, flag],
  queuesAgain: [26, flag],
  ifGranted: [27, integer],
});
const freeze = message({
  prefix: [1, text],
  isExact: [2, flag],
  by: [3, text],
  reason: [4, text],
  until: [5, timestamp],
});
const promotion = message({
  ticket: [1, integer],
  owner: [2, text],
  by: [3, text],
  reason: [4, text],
});
const holder = message({
  owner: [1, text],
  fencingToken: [3, integer],
  mode: [4, mode],
  held: [7, duration],
  leaseLeft: [8, duration],
  metadata: [10, entries],
});
const refused = message({
  reason: [
    1,
    enumeration(
      "WOULD_WAIT",
      "WAIT_TIMEOUT",
      "CANCELLED",
      "DEADLOCK",
      "REVOKED",
      "NOT_HELD",
      "DISCONNECTED",
      "REPLACED",
      "ALREADY_DONE",
    ),
  ],
  obstacle: [
    2,
    message({
      holder: [1, holder],
      operator: [4, message({ by: [1, text], message: [2, text] })],
    }),
  ],
  freeze: [3, freeze],
  winner: [4, message({ owner: [2, text] })],
});

const unlockRequest = message({
  key: [1, text],
  fencingToken: [3, integer],
  requestId: [4, bytes],
  outcome: [5, outcome],
  abandoned: [6, flag],
  maxHoldReached: [7, flag],
  stoppedByRevoke: [10, flag],
  unlockId: [11, bytes],
  outcomeIsDefault: [12, flag],
});
const unlockResponse = message({
  result: [
    1,
    enumeration(
      "RELEASED",
      "ALREADY_RELEASED",
      "NOT_FOUND",
      "LOCK_BY_OTHER",
      "CANCELLED",
    ),
  ],
  endedBy: [2, lostReason],
  releasedBy: [5, enumeration("UNKNOWN", "OTHER")],
  outcomeWasRequired: [6, flag],
});

const renewItem = message({
  key: [1, text],
  fencingToken: [2, integer],
  ttl: [3, duration],
  detach: [4, flag],
});
const renewResult = message({
  status: [1, enumeration("RENEWED", "NOT_HELD", "INVALID_TTL")],
  ttl: [2, duration],
});

const getLockRequest = message({ key: [1, text], waitersLimit: [3, integer] });
const waiter = message({
  owner: [1, text],
  mode: [4, mode],
  waited: [6, duration],
  metadata: [8, entries],
});
const getLockResponse = message({
  lock: [
    1,
    message({
      holders: [2, repeated(holder)],
      waiters: [3, repeated(waiter)],
      waitersTotal: [4, integer],
    }),
  ],
});

const sessionCall = message({
  id: [1, integer],
  lock: [2, lockRequest],
  unlock: [3, unlockRequest],
  renew: [4, renewItem],
  get: [5, getLockRequest],
});
const sessionRequest = message({
  number: [1, integer],
  seen: [2, integer],
  hello: [
    3,
    message({
      owner: [1, text],
      attach: [2, integer],
      ackPatience: [3, duration],
      acceptsFinalGrants: [4, flag],
      acceptsTurnNotices: [5, flag],
    }),
  ],
  heartbeat: [4, flag],
  calls: [5, repeated(sessionCall)],
});
const sessionEvent = message({
  id: [1, integer],
  asOf: [2, integer],
  queued: [3, message({ position: [2, integer], holder: [6, holder] })],
  granted: [
    4,
    message({
      fencingToken: [2, integer],
      lowestValid: [3, integer],
      ttl: [4, duration],
      previousOutcome: [7, outcome],
      maxHoldLeft: [8, duration],
      slot: [9, integer],
      members: [11, repeated(text)],
    }),
  ],
  contended: [5, message({ waiters: [1, integer] })],
  revokeRequested: [
    7,
    message({ by: [1, text], reason: [2, text], timeLeft: [3, duration] }),
  ],
  lost: [
    8,
    message({ reason: [2, lostReason], by: [3, text], message: [4, text] }),
  ],
  refused: [9, refused],
  unlocked: [10, message({})],
  unlock: [11, unlockResponse],
  renew: [12, renewResult],
  error: [
    15,
    message({
      code: [1, integer],
      reason: [2, text],
      message: [3, text],
      metadata: [4, entries],
      retryAfter: [5, duration],
    }),
  ],
  waitDetails: [
    16,
    message({ freeze: [1, freeze], promotion: [2, promotion] }),
  ],
  isFinalGrant: [17, flag],
});
const sessionResponse = message({
  number: [1, integer],
  welcome: [
    3,
    message({
      storeId: [1, bytes],
      heartbeat: [3, duration],
      locksMax: [5, integer],
      waitersMax: [6, integer],
      callsMax: [7, integer],
      store: [10, text],
    }),
  ],
  heartbeat: [
    4,
    message({
      notRenewed: [2, repeated(integer)],
      shorter: [
        3,
        repeated(message({ id: [1, integer], leaseLeft: [2, duration] })),
      ],
    }),
  ],
  events: [5, repeated(sessionEvent)],
  turnNotice: [7, flag],
});

/** An RPC method of `LockService`. */
export interface Method<Request, Response> {
  name: string;
  request: Message<Request>;
  response: Message<Response>;
}

export const SESSION = {
  name: "Session",
  request: sessionRequest,
  response: sessionResponse,
};
export const UNLOCK = {
  name: "Unlock",
  request: unlockRequest,
  response: unlockResponse,
};
export const GET_LOCK = {
  name: "GetLock",
  request: getLockRequest,
  response: getLockResponse,
};
export const RENEW = {
  name: "Renew",
  request: message({ items: [2, repeated(renewItem)] }),
  response: message({ results: [1, repeated(renewResult)] }),
};
export const GET_SERVER_INFO = {
  name: "GetServerInfo",
  request: message({}),
  response: message({
    storeId: [2, bytes],
    active: [8, flag],
    activeServer: [9, text],
  }),
};

/** The google.rpc messages that carry error details. */
export const STATUS = message({
  details: [3, repeated(message({ typeUrl: [1, text], value: [2, bytes] }))],
});
export const ERROR_INFO = message({ metadata: [3, entries] });
export const RETRY_INFO = message({ retryDelay: [1, duration] });

export type Outcome = ValueOf<typeof outcome>;
export type LockRequest = ValueOf<typeof lockRequest>;
export type HolderMessage = ValueOf<typeof holder>;
export type Refused = ValueOf<typeof refused>;
export type UnlockResponse = ValueOf<typeof unlockResponse>;
export type RenewResult = ValueOf<typeof renewResult>;
export type GetLockResponse = ValueOf<typeof getLockResponse>;
export type SessionCall = ValueOf<typeof sessionCall>;
export type SessionRequest = ValueOf<typeof sessionRequest>;
export type SessionEvent = ValueOf<typeof sessionEvent>;
export type SessionResponse = ValueOf<typeof sessionResponse>;

/** Returns true if the job's earlier runs determine whether the request is granted. */
export function dependsOnRuns({ once, sequence }: LockRequest): boolean {
  return once !== undefined || sequence !== undefined;
}

/** Returns true if the server records the outcome of this lock. */
export function isJob(request: LockRequest): boolean {
  return dependsOnRuns(request) || Boolean(request.recordRun);
}

export function toRecord(
  map: ValueOf<typeof entries> = [],
): Record<string, string> {
  return Object.fromEntries(
    map.map(({ key = "", value = "" }) => [key, value]),
  );
}
