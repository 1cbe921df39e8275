// An OIDC provider for the tests: `node provider.mjs PORT CERTIFICATE KEY`. oauth2-mock-server serves discovery and the
// keys, and signs the tokens. This file adds GitHub's endpoint for jobs, and the commands that `provider.py` sends.

import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { json } from "node:stream/consumers";

import { OAuth2Issuer, OAuth2Service } from "oauth2-mock-server";

const [port, certificate, key] = process.argv.slice(2);
const url = `https://localhost:${port}`;
const settings = { outage: "", job: undefined };
const counts = { key_requests: 0, job_tokens: 0 };
let service;

function publish(keys) {
  const issuer = new OAuth2Issuer();
  issuer.url = url;
  service = new OAuth2Service(issuer);
  return Promise.all(keys.map((key) => issuer.keys.add(key)));
}

function sign({ claims, seconds, kid, header }) {
  return service.issuer.buildToken({
    kid,
    expiresIn: seconds,
    scopesOrTransform: (ownHeader, payload) => {
      Object.assign(ownHeader, header);
      for (const [name, value] of Object.entries(claims)) {
        payload[name] = value ?? undefined;
      }
    },
  });
}

const commands = {
  sign,
  add_key: ({ kid, algorithm }) =>
    service.issuer.keys.generate(algorithm, { kid }),
  remove_key: ({ kid }) =>
    publish(service.issuer.keys.toJSON(true).filter((key) => key.kid !== kid)),
  public_keys: () => service.issuer.keys.toJSON(),
  configure: (changes) => Object.assign(settings, changes),
  counts: () => counts,
};

async function handle(request, response) {
  const { pathname, searchParams } = new URL(request.url, url);
  const reply = (value) => response.end(JSON.stringify(value));
  if (pathname.startsWith("/commands/")) {
    return reply(await commands[pathname.split("/")[2]](await json(request)));
  }

  if (pathname === "/job-token") {
    const { job } = settings;
    if (request.headers.authorization !== `Bearer ${job?.bearer}`) {
      return response.writeHead(503).end();
    }
    counts.job_tokens += 1;
    const claims = { aud: searchParams.get("audience"), ...job.claims };
    return reply({ value: await sign({ ...job, claims }) });
  }

  counts.key_requests += Number(pathname === "/jwks");
  switch (settings.outage) {
    case "hang":
      return;
    case "error":
      return response.writeHead(503).end();
    case "redirect":
      return response.writeHead(302, { location: `${url}/jwks` }).end();
    case "empty":
      return reply({ issuer: url, jwks_uri: `${url}/jwks`, keys: [] });
    case "huge":
      return reply({ padding: "x".repeat(1 << 20) });
    case "plaintext":
      return reply({ issuer: url, jwks_uri: `http://localhost:${port}/jwks` });
    case "other issuer":
      return reply({ issuer: `${url}/other`, jwks_uri: `${url}/jwks` });
    default:
      return service.requestHandler(request, response);
  }
}

await publish([]);
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, handle).listen(port, "127.0.0.1", () => console.log("ready"));
