// Goal: calls finish through a proxy that resets one of them, and errors say how a peer has ended a call.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer as createHttpServer } from "node:http";
import * as http2 from "node:http2";
import {
  createConnection,
  createServer,
  type AddressInfo,
  type Server,
} from "node:net";
import { test, type TestContext } from "node:test";

import { connect, reserveAddress, script, serve, start } from "./servers.js";

const { NGHTTP2_ENHANCE_YOUR_CALM } = http2.constants;
const RESPONSE = { ":status": 200, "content-type": "application/grpc" };

type Handler = (
  stream: http2.ServerHttp2Stream,
  headers: http2.IncomingHttpHeaders,
) => void;

async function listen(t: TestContext, server: Server): Promise<string> {
  server.on("connection", (socket) => socket.unref());
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

function startPeer(t: TestContext, handler: Handler): Promise<string> {
  const server = http2.createServer();
  server.on("stream", (stream, headers) => {
    stream.on("error", () => undefined);
    handler(stream as http2.ServerHttp2Stream, headers);
  });
  return listen(t, server);
}

/** Returns a handler that passes successful calls to a new server. */
async function forwarder(t: TestContext): Promise<Handler> {
  const upstream = http2.connect((await serve(t)).url);
  upstream.on("error", () => undefined);
  return (stream, headers) => {
    const call = upstream.request(headers);
    call.on("error", () => stream.destroy());
    call.on("response", () =>
      stream.respond(RESPONSE, { waitForTrailers: true }),
    );
    stream.on("wantTrailers", () =>
      stream.sendTrailers({ "grpc-status": "0" }),
    );
    stream.pipe(call).pipe(stream);
  };
}

/** Checks that each of many concurrent calls is executed once, and gets its response. */
async function checkCalls(t: TestContext, url: string): Promise<void> {
  const client = connect(t, url);
  const leader = await client.lock("leader");
  const keys = Array.from({ length: 40 }, (_, number) => `key/${number}`);
  const locks = await Promise.all(keys.map((key) => client.lock(key)));
  await Promise.all(locks.map((lock) => lock.handOver()));
  const results = await Promise.all(
    locks.map((lock) => client.unlockToken(lock.key, lock.fencingToken)),
  );
  assert(results.every(Boolean));
  await leader.unlock();
}

test("a reset only ends its own call", async (t) => {
  const forward = await forwarder(t);
  const url = await startPeer(t, (stream, headers) => {
    if (stream.id === 5) {
      stream.close(http2.constants.NGHTTP2_REFUSED_STREAM);
    } else {
      forward(stream, headers);
    }
  });
  await checkCalls(t, url);
});

test("errors have the codes and texts of RST_STREAM and GOAWAY, and a long message is refused", async (t) => {
  const cases: [Handler, RegExp][] = [
    [
      (stream) => stream.close(NGHTTP2_ENHANCE_YOUR_CALM),
      /RST_STREAM with ENHANCE_YOUR_CALM/,
    ],
    [
      (stream) =>
        stream.session!.goaway(
          NGHTTP2_ENHANCE_YOUR_CALM,
          stream.id,
          Buffer.from("too_many\npings"),
        ),
      /GOAWAY with ENHANCE_YOUR_CALM: too_many\?pings/,
    ],
    [
      (stream) => {
        stream.respond(RESPONSE);
        stream.write(Buffer.from("00ffffffff", "hex"));
      },
      /exceeds the size limit/,
    ],
  ];
  for (const [handler, message] of cases) {
    const client = connect(t, await startPeer(t, handler), { timeoutMs: 0 });
    await assert.rejects(client.get("k"), { name: "Unavailable", message });
    await assert.rejects(client.lock("k"), { name: "Unavailable", message });
  }
});

test("no call is sent before the peer's SETTINGS have arrived", async (t) => {
  const received: Buffer[] = [];
  const silent = createServer((socket) => {
    socket.on("data", (chunk: Buffer) => received.push(chunk));
  });
  const client = connect(t, await listen(t, silent), { timeoutMs: 0 });
  await assert.rejects(client.get("k"), { reason: "DEADLINE_EXCEEDED" });
  // After the preface of 24 bytes, each frame has a header of 9 bytes, which begins with the length and the type.
  const bytes = Buffer.concat(received);
  const headersType = 1;
  for (let at = 24; at < bytes.length; at += 9 + bytes.readUIntBE(at, 3)) {
    assert.notEqual(bytes[at + 3], headersType);
  }
});

test("the user-agent has the version of the package, and then that of the program", async (t) => {
  const manifest = readFileSync(
    new URL("../package.json", import.meta.url),
    "utf8",
  );
  const forward = await forwarder(t);
  const agents: unknown[] = [];
  const url = await startPeer(t, (stream, headers) => {
    agents.push(headers["user-agent"]);
    forward(stream, headers);
  });
  await connect(t, url).get("k");
  await connect(t, url, { headers: { "User-Agent": "billing/2" } }).get("k");
  const own = `ticketlock-typescript/${JSON.parse(manifest).version}`;
  assert.deepEqual(new Set(agents), new Set([own, `${own} billing/2`]));
});

test("if an optional proxy fails, later connections begin with the direct way", async (t) => {
  const { port } = new URL((await serve(t)).url);
  // With status 200, the proxy closes the tunnel that it has opened.
  for (const status of [403, 200]) {
    let requests = 0;
    const proxy = createHttpServer().on("connect", (_, socket) => {
      requests += 1;
      socket.on("error", () => undefined);
      socket.end(`HTTP/1.1 ${status} Status\r\n\r\n`);
    });
    const variables = ["env", "-i", `HTTPS_PROXY=${await listen(t, proxy)}`];
    // Linux connects this address to this machine, but it does not count as loopback.
    const url = `http://0.0.0.0:${port}`;
    const body =
      'await client.get("k"); console.log(await client.withLock("k", () => "done"));';
    await start(t, [...variables, ...script(url, body)]).expect(/done/);
    assert.equal(requests, 1);
  }
});

test("the direct way is tried if an exception only matches the end of the host", async (t) => {
  const { port } = new URL((await serve(t)).url);
  const variables = [
    `https_proxy=http://${await reserveAddress()}`,
    "no_proxy=.0.0",
  ];
  const body = 'console.log(await client.withLock("k", () => "done"));';
  const program = script(`http://0.0.0.0:${port}`, body);
  await start(t, ["env", "-i", ...variables, ...program]).expect(/done/);
});

test("the proxy is tried if a server is only excepted by NO_PROXY or with its port", async (t) => {
  const server = new URL((await serve(t)).url);
  const proxy = createHttpServer().on("connect", (_, socket) => {
    const upstream = createConnection(Number(server.port), server.hostname);
    upstream.on("error", () => socket.destroy());
    socket.on("error", () => upstream.destroy());
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    socket.pipe(upstream).pipe(socket);
  });
  const setting = `https_proxy=${await listen(t, proxy)}`;
  // Nothing listens on this port, so only the proxy leads to the server.
  const { port } = new URL(`http://${await reserveAddress()}`);
  const body = 'console.log(await client.withLock("k", () => "done"));';
  const program = script(`http://0.0.0.0:${port}`, body);
  for (const exception of ["NO_PROXY=0.0.0.0", `no_proxy=0.0.0.0:${port}`]) {
    await start(t, ["env", "-i", setting, exception, ...program]).expect(
      /done/,
    );
  }
});

test("localhost with a final dot has no proxy", async (t) => {
  const module = new URL("../dist/proxies.js", import.meta.url);
  const body = `import { proxyFor } from "${module}"; console.log("proxy:", proxyFor(new URL("http://localhost.:1")));`;
  const program = [process.execPath, "--input-type=module", "--eval", body];
  const setting = `https_proxy=http://${await reserveAddress()}`;
  await start(t, ["env", "-i", setting, ...program]).expect(/proxy: undefined/);
});
