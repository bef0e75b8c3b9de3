// An HTTP/2 server with a script for each path. See serve.sh.
import { appendFileSync, readFileSync, writeFileSync } from "node:fs";
import http2 from "node:http2";

const respond = (stream, headers) => (stream.respond(headers), stream.end("ok"));
// The client has received the start of the body when it acknowledges the ping.
const interrupt = (stream, action) => (stream.respond(), stream.write("ok", () => stream.session.ping(action)));
const SCRIPTS = {
  hints: (stream) => (stream.additionalHeaders({ ":status": 103, link: "</a>" }), respond(stream)),
  long: (stream) => respond(stream, { a: "~".repeat(40000) }),
  reset: (stream) => stream.close(http2.constants.NGHTTP2_ENHANCE_YOUR_CALM),
  short: (stream) => interrupt(stream, () => stream.destroy(new Error())),
  goaway: (stream) => (stream.session.goaway(0, stream.id, Buffer.from("bye")), respond(stream)),
  push: (stream) => respond(stream, { "may-push": stream.pushAllowed }),
  trailers(stream) {
    stream.respond({}, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": 0 })).end("ok");
  },
};

function serve(stream, { "x-key": key = "-", ...headers }) {
  const [name] = headers[":path"].match(/[a-z-]+/);
  const seen = { headers, length: 0 };
  stream.on("error", () => {}).on("trailers", (trailers) => (seen.trailers = trailers));
  stream.on("data", (data) => (seen.length += data.length));
  stream.on("end", () => {
    appendFileSync("seen", `https ${key} ${JSON.stringify(seen)}\n`);
    if (!stream.closed) (SCRIPTS[name] ?? respond)(stream);
  });
  if (headers.expect) stream.additionalHeaders({ ":status": 100 });
}

const settings = { enableConnectProtocol: true, maxFrameSize: 1 << 20, headerTableSize: 1 << 16 };
http2
  .createSecureServer({ key: readFileSync("server.key"), cert: readFileSync("server.crt"), settings, maxHeaderListPairs: 999 })
  .on("stream", serve)
  .listen(9021, "0.0.0.0", () => writeFileSync("ready", ""));
