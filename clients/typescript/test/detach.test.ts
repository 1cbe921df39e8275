// Goal: the server learns of a `detach`, even if the program's event loop never runs again.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createConnection, type AddressInfo } from "node:net";
import { pipeline } from "node:stream";
import { test } from "node:test";

import {
  BINARY,
  certify,
  run,
  script,
  serve,
  start,
  type Program,
} from "./servers.js";

const KEYS = ["a", "b", "c"];
const LOCK = `const locks = await Promise.all(${JSON.stringify(KEYS)}.map((key) => client.lock(key)));`;
const DETACH_AND_EXIT = `console.log(locks.map((lock) => lock.detach()).join()); process.exit(0);`;
/** What `ticketlock unlock` says only if the server knows of the detach. */
const WAS_DETACHED = /unlocked and reported a success/;

/** Waits for the end of a program, and unlocks with the tokens that it has printed. */
async function unlockAfter(
  program: Program,
  flags: string[],
  onPrinted?: () => void,
): Promise<void> {
  const exited = once(program.process, "exit");
  const [tokens] = await program.expect(/.+/);
  onPrinted?.();
  assert.deepEqual(await exited, [0, null]);
  for (const [index, token] of tokens.split(",").entries()) {
    const unlock = ["unlock", KEYS[index]!, "--token", token, ...flags];
    const { stdout, stderr } = await run(BINARY, unlock);
    assert.match(stdout + stderr, WAS_DETACHED);
  }
}

test("a detach counts if the program exits while the server is stopped", async (t) => {
  const { url, process: server } = await serve(t);
  const stop = `process.kill(${server.pid}, "SIGSTOP");`;
  const program = start(t, script(url, LOCK + stop + DETACH_AND_EXIT));
  await unlockAfter(program, ["--endpoint", url], () => server.kill("SIGCONT"));
});

test("a detach counts in a listener of the exit", async (t) => {
  const { url } = await serve(t);
  const body = `${LOCK} process.on("exit", () => { ${DETACH_AND_EXIT} });`;
  await unlockAfter(start(t, script(url, body)), ["--endpoint", url]);
});

test("a detach counts for a command that blocks the program", async (t) => {
  const { url } = await serve(t);
  const unlock = `import { execFileSync } from "node:child_process";
    for (const lock of locks) {
      const said = execFileSync("${BINARY}", ["unlock", lock.key, "--token", String(lock.detach()), "--endpoint", "${url}"]);
      if (!${WAS_DETACHED}.test(said)) process.exit(1);
    }`;
  const program = start(t, script(url, LOCK + unlock));
  assert.deepEqual(await once(program.process, "exit"), [0, null]);
});

test("a detach before the exit counts with TLS", async (t) => {
  const { cert, certKey, flags } = await certify();
  const files = { ca: cert, cert, certKey };
  const [pem, key] = [cert, certKey].map((file) =>
    JSON.stringify(readFileSync(file, "utf8")),
  );
  const own = `{ tls: { ca: ${pem}, cert: ${pem}, key: ${key}, servername: "other", checkServerIdentity() {} } }`;
  for (const options of [JSON.stringify(files), own]) {
    const { url } = await serve(t, [...flags, "--tls-client-ca", cert]);
    const program = start(t, script(url, LOCK + DETACH_AND_EXIT, options));
    await unlockAfter(program, [
      `--endpoint=${url}`,
      `--ca=${cert}`,
      `--cert=${cert}`,
      `--cert-key=${certKey}`,
    ]);
  }
});

test("a detach before the exit passes an HTTP proxy", async (t) => {
  const { url } = await serve(t);
  const proxy = createServer().on("connect", (_, socket) => {
    const server = createConnection(Number(new URL(url).port), "127.0.0.1");
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    pipeline(socket, server, socket, () => undefined);
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close());

  const variable = `https_proxy=http://127.0.0.1:${(proxy.address() as AddressInfo).port}`;
  const command = script("http://locks.test:1", LOCK + DETACH_AND_EXIT);
  await unlockAfter(start(t, ["env", "-i", variable, ...command]), [
    "--endpoint",
    url,
  ]);
});
