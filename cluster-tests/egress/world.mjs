// The servers of the egress tests: `node world.mjs RECORDS`, in a directory that world.sh has filled.
// Each event is appended to RECORDS before it is answered. tests/cluster/egress/world.rs describes what is served.
import { spawn } from "node:child_process";
import { createHash } from "node:crypto";
import dgram from "node:dgram";
import { once } from "node:events";
import { appendFileSync, readFileSync } from "node:fs";
import http from "node:http";
import http2 from "node:http2";
import net from "node:net";
import { pipeline, Readable } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";

const [HOST, SERVER, OTHER, PROXY, NAME_SERVER] = [1, 2, 3, 8, 53].map((last) => `198.51.100.${last}`);
const ADDRESSES = {
  "forbidden.test": OTHER,
  "private.test": "10.99.0.2",
  "host.test": HOST,
  "loopback.test": "127.0.0.1",
  "intranet.test": null,
  "two.wild.test": ["198.51.100.4", SERVER],
  "down.wild.test": ["198.51.100.9", SERVER],
  "closed.wild.test": "198.51.100.5",
  "unreachable.wild.test": "198.51.100.10",
  "many.wild.test": Array.from({ length: 40 }, (_, index) => `198.51.100.${100 + index}`),
};
const ERROR_CODES = { "missing.wild.test": 3, "failing.wild.test": 2, "refusing.wild.test": 5 };
const WHEEL = "greeting-1.0-py3-none-any.whl";
const MEBIBYTE = Buffer.alloc(1 << 20);

const record = (kind, address, fields) =>
  appendFileSync(process.argv[2], JSON.stringify({ kind, address, ...fields }) + "\n");
const ignore = () => {};

async function answer(query, address) {
  const labels = [];
  let end = 12;
  for (; query[end] > 0; end += query[end] + 1) labels.push(query.toString("latin1", end + 1, end + 1 + query[end]));
  const host = labels.join(".").toLowerCase();
  record("query", address, { host });
  const found = host in ADDRESSES ? ADDRESSES[host] : SERVER;
  const [code, type] = [found ? (ERROR_CODES[host] ?? 0) : 3, query.readUInt16BE(end + 1)];
  const answers = [];
  let owner = [0xc0, 12];
  const add = (type, data) =>
    answers.push([...owner, 0, type, 0, 1, 0, 0, 0, host.endsWith(".wild.test") ? 5 : 60, 0, data.length, ...data]);
  if (host === "slow.wild.test") await sleep(3000);
  if (host === "alias.wild.test" && type === 1) {
    const target = [...Buffer.from("\x06target\x04test\0")];
    add(5, target);
    owner = target;
  }
  if (code === 0 && type === 1) for (const one of [found].flat()) add(1, one.split(".").map(Number));
  if (code === 0 && type === 16) add(16, Buffer.from("\x04text"));
  const header = [query[0], query[1], 0x81, 0x80 | code, 0, 1, 0, answers.length, 0, 0, 0, 0];
  return Buffer.from([...header, ...query.subarray(12, end + 5), ...answers.flat()]);
}

function echoDatagram(datagram, address) {
  record("datagram", address);
  return datagram;
}

function recordRequest(request, kind = "request") {
  const { headers, socket, url: path, httpVersion: version } = request;
  record(kind, socket.localAddress, { host: headers[":authority"] ?? headers.host, path, version, headers });
}

function repeat(response, text, milliseconds = 10) {
  const timer = setInterval(() => response.write(text()), milliseconds);
  response.on("close", () => clearInterval(timer));
}

function serveDigests(response) {
  let number = 0;
  repeat(response, () => createHash("sha256").update(`${number++}`).digest("hex").repeat(16) + "\n", 100);
}

function serveGit(request, response) {
  const isList = request.method === "GET";
  response.setHeader("content-type", `application/x-git-upload-pack-${isList ? "advertisement" : "result"}`);
  if (isList) response.write("001e# service=git-upload-pack\n0000");
  const flags = ["--stateless-rpc", ...(isList ? ["--advertise-refs"] : [])];
  const git = spawn("/usr/bin/git", ["upload-pack", ...flags, "repository"]);
  request.pipe(git.stdin.on("error", ignore));
  git.stdout.pipe(response);
}

function serve(request, response) {
  const [, first, second] = request.url.split("/");
  if (first === "mebibytes") return pipeline(Readable.from(Array(Number(second)).fill(MEBIBYTE)), response, ignore);
  recordRequest(request);
  if (first === "repository.git") return serveGit(request, response);
  if (first === WHEEL) return response.end(readFileSync(WHEEL));
  if (first === "digests") return serveDigests(response);
  if (first === "endless") return repeat(response, () => `${Date.now()}\n`);
  response.setHeader("content-type", first === "events" ? "text/event-stream" : "text/html");
  if (first === "events") {
    // A proxy that waits for more would never deliver these.
    response.write("data: first\n\n");
    return setTimeout(() => response.write("data: second\n\n"), 50);
  }
  if (first === "simple") return response.end(`<!DOCTYPE html><a href="/${WHEEL}">${WHEEL}</a>`);
  response.end(`hello from ${request.socket.localAddress}\n`);
}

// Accepts any upgrade, and echoes WebSocket frames of up to 125 bytes.
function upgrade(request, socket) {
  recordRequest(request);
  const key = `${request.headers["sec-websocket-key"]}258EAFA5-E914-47DA-95CA-C5AB0DC85B11`;
  socket.write(
    `HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: ${request.headers.upgrade}\r\n` +
      `Sec-WebSocket-Accept: ${createHash("sha1").update(key).digest("base64")}\r\n\r\n`,
  );
  socket.on("error", ignore).on("data", (frame) => {
    const payload = frame.subarray(6).map((byte, index) => byte ^ frame[2 + (index % 4)]);
    socket.write(Buffer.from([frame[0], payload.length, ...payload]));
  });
}

function secureServer() {
  const pair = (name) => ({ key: readFileSync(`${name}.key`), cert: readFileSync(`${name}.crt`) });
  const untrusted = tls.createSecureContext(pair("untrusted"));
  const SNICallback = (name, done) => done(null, name === "untrusted.test" ? untrusted : undefined);
  const server = http2.createSecureServer({ ...pair("server"), allowHTTP1: true, SNICallback }, serve);
  server.on("secureConnection", (socket) => record("handshake", socket.localAddress));
  server.on("tlsClientError", (error) => error.code === "ECONNRESET" || record("handshake", ""));
  return server.on("upgrade", upgrade);
}

// It sends everything to SERVER, whatever the name.
function upstreamProxy() {
  const server = http.createServer((request, response) => {
    recordRequest(request, "upstream");
    if (request.url.endsWith("/squid-error")) {
      response.writeHead(503, { "X-Squid-Error": "ERR_DNS_FAIL 0" }).end(JSON.stringify(request.headers));
      return;
    }
    const options = { host: SERVER, path: new URL(request.url).pathname, headers: { host: request.headers.host } };
    http.get(options, (page) => page.pipe(response));
  });
  return server.on("connect", (request, client) => {
    recordRequest(request, "upstream");
    client.write("HTTP/1.1 200 OK\r\n\r\n");
    pipeline(client, net.connect(Number(request.url.split(":")[1]), SERVER), client, ignore);
  });
}

function listen(server, port, address = "0.0.0.0") {
  server.on("connection", (socket) => record("connection", socket.localAddress, { port }));
  return once(server.listen(port, address), "listening");
}

function bind(respond, port, address) {
  const socket = dgram.createSocket("udp4");
  socket.on("message", async (message, from) => socket.send(await respond(message, address), from.port, from.address));
  return once(socket.bind(port, address), "listening");
}

const greet = (socket) => socket.on("error", ignore).resume().write("SSH-2.0-world\n");
const tellAddress = (socket) => socket.on("error", ignore).resume().end(`${socket.localAddress}\n`);
const reset = (socket) => socket.on("error", ignore).once("data", () => socket.resetAndDestroy());
await Promise.all([
  listen(net.createServer(tellAddress), 5432),
  listen(net.createServer(reset), 5433),
  listen(http.createServer(serve).on("upgrade", upgrade), 80),
  listen(upstreamProxy(), 3128, PROXY),
  ...[443, 8443].map((port) => listen(secureServer(), port)),
  ...[22, 53, 853].map((port) => listen(net.createServer(greet), port)),
  ...[NAME_SERVER, OTHER].map((address) => bind(answer, 53, address)),
  ...[SERVER, OTHER].flatMap((address) => [443, 4000].map((port) => bind(echoDatagram, port, address))),
]);
record("ready", "");
