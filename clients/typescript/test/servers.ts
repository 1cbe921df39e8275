// Real servers and programs for the tests. TICKETLOCK_BIN names the server.

import assert from "node:assert/strict";
import { execFile, spawn, type ChildProcess } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createConnection, createServer, type AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import type { TestContext } from "node:test";
import { promisify } from "node:util";

import {
  Client,
  type ClientOptions,
  type Lock,
  type LockLost,
} from "../dist/index.js";

export const BINARY =
  process.env.TICKETLOCK_BIN ??
  assert.fail("TICKETLOCK_BIN must name the server; `make test` sets it");
export const run = promisify(execFile);

export interface Program {
  process: ChildProcess;
  /** Waits for the next line that matches. */
  expect(pattern: RegExp): Promise<RegExpExecArray>;
}

/** Starts a program that is killed at the end of the test. */
export function start(
  test: TestContext,
  command: string[],
  output: "stdout" | "stderr" = "stdout",
): Program {
  // It also ends if the test runner is killed.
  const child = spawn("setpriv", ["--pdeathsig", "KILL", ...command], {
    stdio:
      output === "stdout"
        ? ["ignore", "pipe", "inherit"]
        : ["ignore", "ignore", "pipe"],
  });
  test.after(() => child.kill("SIGKILL"));
  const lines = createInterface(child[output]!)[Symbol.asyncIterator]();
  const expect = async (pattern: RegExp): Promise<RegExpExecArray> => {
    const { done, value } = await lines.next();
    assert(!done, `${command[0]} has ended without ${pattern}`);
    return pattern.exec(value) ?? expect(pattern);
  };
  return { process: child, expect };
}

/** Returns the command for a program in which `client` uses this server. */
export function script(url: string, body: string, options = "{}"): string[] {
  const head = `import { Client } from "${new URL("../dist/index.js", import.meta.url)}"; const client = new Client("${url}", ${options});`;
  return [process.execPath, "--input-type=module", "--eval", head + body];
}

export async function serve(
  test: TestContext,
  flags: string[] = [],
  store = "memory:",
  listen = "127.0.0.1:0",
): Promise<Program & { url: string }> {
  const server = start(test, [
    BINARY,
    "serve",
    "--store",
    store,
    "--listen",
    listen,
    "--http",
    "127.0.0.1:0",
    "--log",
    "error",
    ...flags,
  ]);
  const [, address] = await server.expect(/listening grpc=(\S+)/);
  return {
    ...server,
    url: `${flags.includes("--tls-cert") ? "https" : "http"}://${address}`,
  };
}

/** Returns the URL of a store that can have partitions. */
export async function startEtcd(test: TestContext): Promise<string> {
  const client = await reserveAddress();
  const peer = `http://${await reserveAddress()}`;
  const urls = ["listen-client-urls", "advertise-client-urls"].map(
    (name) => `--${name}=http://${client}`,
  );
  urls.push(
    `--listen-peer-urls=${peer}`,
    `--initial-advertise-peer-urls=${peer}`,
    `--initial-cluster=default=${peer}`,
  );
  const etcd = start(
    test,
    [
      join(dirname(BINARY), "../tools/servers/usr/bin/etcd"),
      `--data-dir=${folder()}`,
      ...urls,
    ],
    "stderr",
  );
  await etcd.expect(/ready to serve client requests/);
  return `etcd://${client}`;
}

/** Returns a client that is closed at the end of the test. */
export function connect(
  test: TestContext,
  url: string,
  options?: ClientOptions,
): Client {
  const client = new Client(url, options);
  test.after(() => void client.close());
  return client;
}

/** Creates a certificate that serves as authority, and for both sides. */
export async function certify(): Promise<{
  cert: string;
  certKey: string;
  flags: string[];
}> {
  const path = folder();
  const [cert, certKey] = [join(path, "cert"), join(path, "key")];
  const command =
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1";
  await run("openssl", [
    ...command.split(" "),
    "-addext",
    "basicConstraints=critical,CA:FALSE",
    "-out",
    cert,
    "-keyout",
    certKey,
  ]);
  return { cert, certKey, flags: ["--tls-cert", cert, "--tls-key", certKey] };
}

export function folder(): string {
  const path = mkdtempSync(join(tmpdir(), "ticketlock-"));
  process.once("exit", () => rmSync(path, { recursive: true, force: true }));
  return path;
}

export async function lossOf({ signal }: Lock): Promise<string> {
  await (signal.aborted || once(signal, "abort"));
  return (signal.reason as LockLost).reason;
}

/**
 * Returns HOST:PORT for a server that starts later, or more than once. The port is left in the state TIME_WAIT, so Linux gives it to
 * nobody else for 60 s. A server can still bind it with SO_REUSEADDR.
 */
export async function reserveAddress(): Promise<string> {
  // Order: the side that closes first gets that state.
  const server = createServer((accepted) => accepted.end());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const socket = createConnection(port, "127.0.0.1");
  socket.resume();
  await once(socket, "close");
  await once(server.close(), "close");
  return `127.0.0.1:${port}`;
}
