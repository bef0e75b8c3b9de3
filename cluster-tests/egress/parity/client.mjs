// The Node.js client of clients.py. It reads a request from each line, and prints a line with what it saw.
import { createHash } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { createInterface } from "node:readline";

const show = (headers) => JSON.stringify(headers).replace(/"[^"]* GMT"/g, "DATE");

async function digest(body) {
  const hash = createHash("md5");
  for await (const data of body) hash.update(data);
  return hash.digest("hex");
}

async function http1({ scheme, path, method, headers, size }, seen) {
  const request = { http, https }[scheme].request({ host: "api.test", path, method, headers, agent: false });
  request.on("information", ({ statusCode, rawHeaders }) => seen.push(statusCode, show(rawHeaders)));
  request.on("error", () => {}).end(size ? Buffer.alloc(size) : undefined);
  try {
    const [response] = await once(request, "response");
    seen.push(response.statusCode, response.statusMessage, response.httpVersion, show(response.rawHeaders));
    seen.push(await digest(response), show(response.rawTrailers));
  } finally {
    request.destroy();
  }
}

async function h2({ path, method, headers, size }, seen) {
  const session = http2.connect("https://api.test", { settings: { headerTableSize: 0 } }).on("error", () => {});
  session.once("goaway", (...details) => seen.push(`goaway:${details}`));
  try {
    await once(session, "remoteSettings");
    const target = { ":method": method, ":scheme": "https", ":authority": "api.test", ":path": path };
    const stream = session.request({ ...target, ...headers }, { waitForTrailers: path === "/trailers" && size > 0 });
    stream.on("wantTrailers", () => stream.sendTrailers({ "x-sum": 1 }));
    for (const event of ["headers", "response", "trailers"]) stream.on(event, (got) => seen.push(got[":status"], show(got)));
    stream.end(size ? Buffer.alloc(size) : undefined);
    seen.push(await digest(stream));
  } finally {
    session.destroy();
  }
}

for await (const line of createInterface(process.stdin)) {
  const [request, seen] = [JSON.parse(line), []];
  await (request.scheme === "h2" ? h2 : http1)(request, seen).catch((error) => seen.push("error", error.message));
  console.log("", seen.join(" ").replace(/\n|^.*:error:/g, " "));
}
process.exit();
