// Goal: a client finds its server, and keeps up with changes of credentials, addresses and partitions.

import assert from "node:assert/strict";
import { once } from "node:events";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { noResponse, Unavailable } from "../dist/errors.js";
import { Client } from "../dist/index.js";
import { Servers } from "../dist/servers.js";
import { tokenSource } from "../dist/settings.js";
import {
  BINARY,
  certify,
  connect,
  folder,
  reserveAddress,
  run,
  script,
  serve,
  start,
  startEtcd,
} from "./servers.js";

test("renewed certificates and authorities are read again", async (t) => {
  const [first, second, store] = [
    await certify(),
    await certify(),
    `file:${folder()}`,
  ];
  const address = await reserveAddress();
  const server = await serve(
    t,
    [...first.flags, "--tls-client-ca", first.cert],
    store,
    address,
  );
  const lock = await connect(t, server.url, {
    ca: first.cert,
    cert: first.cert,
    certKey: first.certKey,
  }).lock("k");
  server.process.kill();
  await once(server.process, "exit");
  copyFileSync(second.cert, first.cert);
  copyFileSync(second.certKey, first.certKey);
  await serve(
    t,
    [...second.flags, "--tls-client-ca", second.cert],
    store,
    address,
  );
  assert(await lock.release());
});

test("files that become unusable leave the previous credentials", async (t) => {
  const [access, tokenFile] = [
    join(folder(), "access"),
    join(folder(), "token"),
  ];
  writeFileSync(access, '[[rule]]\nidentity = "ann"\nallow = ["acquire"]\n');
  const { stdout } = await run(BINARY, [
    "new-token",
    "ann",
    "--access",
    access,
  ]);
  writeFileSync(tokenFile, stdout);
  const { cert, certKey, flags } = await certify();
  const required = ["--tls-client-ca", cert, "--access", access];
  const { url } = await serve(t, [...flags, ...required]);
  // Use copies, so that the files of the server stay intact.
  const copies = folder();
  const files = {
    ca: join(copies, "ca"),
    cert: join(copies, "cert"),
    certKey: join(copies, "key"),
    tokenFile,
  };
  copyFileSync(cert, files.ca);
  copyFileSync(cert, files.cert);
  copyFileSync(certKey, files.certKey);

  const client = connect(t, url, files);
  for (const file of Object.values(files)) {
    writeFileSync(file, `\ufeff${readFileSync(file, "utf8")}`, "utf16le");
  }
  assert(await (await client.lock("k")).release());
  assert.throws(() => new Client(url, files), /not UTF-8/);
});

test("an open session takes over a new token", async (t) => {
  const path = folder();
  const [access, tokenFile] = [join(path, "access"), join(path, "token")];
  writeFileSync(
    access,
    '[[rule]]\nidentity = "ann"\nprefix = "ann/"\nallow = ["acquire"]\n[[rule]]\nidentity = "bob"\nallow = ["acquire"]\n',
  );
  const newToken = async (name: string): Promise<string> =>
    (await run(BINARY, ["new-token", name, "--access", access])).stdout;
  const [ann, bob] = [await newToken("ann"), await newToken("bob")];
  writeFileSync(tokenFile, ann);
  const client = connect(t, (await serve(t, ["--access", access])).url, {
    tokenFile,
  });
  await assert.rejects(client.lock("k"), { reason: "PERMISSION_DENIED" });
  writeFileSync(tokenFile, bob);
  assert(await (await client.lock("k")).release());
});

test("if the server at one address of a name hangs, the client tries the next", async (t) => {
  const first = await serve(t);
  const { port } = new URL(first.url);
  const second = await serve(t, [], "memory:", `127.0.0.2:${port}`);
  const hosts = join(folder(), "hosts");
  writeFileSync(hosts, "127.0.0.1 locks.test\n127.0.0.2 locks.test\n");
  const withHosts = [
    "unshare",
    "--user",
    "--map-root-user",
    "--mount",
    "sh",
    "-c",
    'mount --bind "$0" /etc/hosts && exec env no_proxy=.test "$@"',
    hosts,
  ];
  // The resolver chooses the order, so each server hangs once.
  for (const server of [first, second]) {
    server.process.kill("SIGSTOP");
    const body =
      'await client.get("k"); console.log(await (await new Client(url).lock("k")).release());';
    const url = `http://locks.test:${port}`;
    await start(t, [
      ...withHosts,
      ...script(url, `const url = "${url}"; ${body}`),
    ]).expect(/true/);
    server.process.kill("SIGCONT");
  }
});

test("after an advertised server, the client asks the standby, and not that server under another name", async (t) => {
  const { url } = await serve(t);
  const advertised = url.replace("127.0.0.1", "localhost");
  const standby = `http://${await reserveAddress()}`;
  const servers = new Servers([url, standby], {
    token: tokenSource({}, []),
    tls: () => ({}),
    headers: new Map(),
  });
  t.after(() => servers.close());
  const attempt = (endpoint?: string) => {
    const transport = servers.connect(endpoint);
    transport.close();
    return transport;
  };

  const referral = new Unavailable("NOT_ACTIVE", "", {
    metadata: { active_server: advertised },
  });
  while (attempt().endpoint.origin !== advertised) {
    servers.failOver(attempt(standby), referral);
    await setTimeout(50);
  }
  servers.failOver(attempt(), noResponse());
  assert.equal(attempt().endpoint.origin, standby);
});

test("a standby cannot send a client with own headers from https to http", async (t) => {
  const store = await startEtcd(t);
  const { cert, flags } = await certify();
  const address = await reserveAddress();
  // This form of 127.0.0.1 does not count as loopback.
  const advertised = `http://${address.replace("127.0.0.1", "[::ffff:127.0.0.1]")}`;
  const active = await serve(t, ["--advertise", advertised], store, address);
  await connect(t, active.url).lock("k");
  const standby = await serve(t, flags, store);
  const body = `
    const get = (options) => new Client("${standby.url}", { ca: "${cert}", ...options }).get("k").then(() => "followed", (error) => error.name);
    console.log(await get({}), await get({ headers: { "x-api-key": "secret" }, timeoutMs: 2_000 }));`;
  const program = start(t, ["env", "-i", ...script(standby.url, body)]);
  await program.expect(/^followed Unavailable$/);
});

test("a client follows a prefix to its partition, unless that exposes its credentials", async (t) => {
  const [store, { cert, flags }] = [await startEtcd(t), await certify()];
  const first = await serve(t, [], `${store}?partition=default`);
  const secure = await serve(t, flags, `${store}?partition=secure`);
  await serve(t, [], `${store}?partition=orders`);
  await serve(
    t,
    ["--advertise", "http://locks.test:1"],
    `${store}?partition=remote`,
  );
  const client = connect(t, first.url, {
    followPartitions: true,
    token: "secret",
  });
  const move = (prefix: string, partition: string): Promise<unknown> =>
    run(BINARY, ["move", prefix, partition, "--store", store]);
  await Promise.all([move("orders/", "orders"), move("remote/", "remote")]);
  const token = await (await client.lock("orders/1")).handOver();
  assert.deepEqual(
    [
      (await client.get("orders/1")).holders.length,
      await client.unlockToken("orders/1", token),
    ],
    [1, true],
  );
  await assert.rejects(connect(t, first.url).lock("orders/1"), {
    reason: "WRONG_PARTITION",
  });
  await assert.rejects(client.lock("remote/1"), {
    reason: "WRONG_PARTITION",
    message: /the access token would be sent unencrypted/,
  });
  const encrypted = connect(t, secure.url, {
    followPartitions: true,
    ca: cert,
  });
  await assert.rejects(encrypted.lock("orders/1"), {
    reason: "WRONG_PARTITION",
    message: /redirect from TLS to plaintext/,
  });
  await move("orders/", "default");
  assert(await (await client.lock("orders/1")).release());
  await move("orders/", "orders");
  await client.withLock("orders/1", () => first.process.kill("SIGKILL"));
  assert(
    await (await client.lock("orders/1")).release(),
    "the client remembers the partition",
  );
});
