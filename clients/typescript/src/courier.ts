// Sends a call while the event loop stands still, as it does before `process.exit` and during `execSync`.
//
// A worker thread does that on a connection of its own, because Node.js writes to a TLS socket only once in each turn of
// the event loop. It makes one attempt and reports no result, so the caller also has to send the call in the normal way.

import type { OutgoingHttpHeaders } from "node:http2";
import { Worker } from "node:worker_threads";

import { clock } from "./clock.js";
import type { Route } from "./sockets.js";

/** Bound: the time for which a call, or the end of the process, waits for the thread. */
const WAIT_MS = 5_000;
/** The thread closes a connection this long after its last call. */
const IDLE_MS = 2 * WAIT_MS;

/** The thread's program. It is text, because a bundler would leave out a file, and would rewrite a function. */
const PROGRAM = `
const { once } = require("node:events");
const { parentPort, workerData: { unsent, unanswered } } = require("node:worker_threads");
const connections = new Map();
const ignore = () => undefined;

async function connect({ origin, peer, tunnel, secure }, signal) {
  let socket = require("node:net").connect({ ...peer, noDelay: true, signal }).on("error", ignore);
  await once(socket, "connect");

  if (tunnel) {
    const call = require("node:http").request({ ...tunnel, createConnection: () => socket });
    const [{ statusCode }, , head] = await once(call.end(), "connect", { signal });
    if (statusCode < 200 || statusCode > 299) throw new Error("the proxy rejected the CONNECT request");
    socket.unshift(head);
  }

  if (secure) {
    socket = require("node:tls").connect({ ...secure.options, socket }).on("error", ignore);
    await once(socket, "secureConnect", { signal });
    const { fingerprint256 } = socket.getPeerCertificate();
    const isKnown = fingerprint256 && fingerprint256 === secure.fingerprint;
    if (!isKnown && !(secure.canVerify && socket.authorized)) throw new Error("the certificate is not trusted");
  }
  return require("node:http2").connect(origin, { createConnection: () => socket }).on("error", ignore);
}

function sessionFor(route) {
  let connection = connections.get(route.id);
  if (!connection) {
    const controller = new AbortController();
    const session = connect(route, controller.signal);
    const forget = () => connections.get(route.id) === connection && connections.delete(route.id);
    session.then((open) => open.on("goaway", forget).on("close", forget), forget);
    connection = { session, idle: setTimeout(() => controller.abort(), ${IDLE_MS}) };
    connections.set(route.id, connection);
  }
  connection.idle.refresh();
  return connection.session;
}

function countDown(counter) {
  Atomics.sub(counter, 0, 1);
  Atomics.notify(counter, 0);
}

parentPort.on("message", ({ route, headers, body }) => {
  const opened = sessionFor(route).then((session) => session.request(headers).on("error", ignore).resume());
  const closed = opened.then((stream) => once(stream, "close"));
  const written = opened.then((stream) => once(stream.end(body), "finish"));
  Promise.race([written, closed]).catch(ignore).then(() => countDown(unsent));
  closed.catch(ignore).then(() => countDown(unanswered));
});
`;

class Courier {
  private readonly unsent = newCounter();
  private readonly unanswered = newCounter();
  private readonly worker = new Worker(PROGRAM, {
    eval: true,
    workerData: { unsent: this.unsent, unanswered: this.unanswered },
    // The modules that the application preloads must not run again.
    execArgv: [],
    env: {},
  });

  constructor() {
    this.worker.on("error", () => undefined).unref();
    // A server or a proxy can drop a call whose connection has ended.
    process.on("exit", () => waitForZero(this.unanswered));
  }

  send(route: Route, headers: OutgoingHttpHeaders, body: Buffer): void {
    // If an earlier call has waited in vain, further ones must not add to the delay.
    const isStuck = Atomics.load(this.unsent, 0) > 0;
    this.worker.postMessage({ route, headers, body });
    Atomics.add(this.unsent, 0, 1);
    Atomics.add(this.unanswered, 0, 1);
    if (!isStuck) {
      // Within a listener of `exit`, the one above may not run any more.
      const isExiting = "_exiting" in process && process._exiting;
      waitForZero(isExiting ? this.unanswered : this.unsent);
    }
  }
}

let courier: Courier | undefined;

/** Blocks until the call is on a socket. The end of the process waits for its response. */
export function sendByCourier(
  route: Route,
  headers: OutgoingHttpHeaders,
  body: Buffer,
): void {
  try {
    courier ??= new Courier();
    courier.send(route, headers, body);
  } catch {
    // The permissions of the process can forbid threads. The normal way remains.
  }
}

function newCounter(): Int32Array {
  return new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
}

function waitForZero(counter: Int32Array): void {
  const end = clock() + WAIT_MS;
  let count = Atomics.load(counter, 0);
  while (count > 0 && clock() < end) {
    Atomics.wait(counter, 0, count, end - clock());
    count = Atomics.load(counter, 0);
  }
}
