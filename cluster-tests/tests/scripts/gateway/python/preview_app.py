"""The application behind the previews under test: preview_app.py HTTP_PORT [WEBSOCKET_PORT]."""

import json
import sys
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

INSTANCE = str(uuid.uuid4())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Describes the request."""
        seen = {
            "path": self.path,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "instance": INSTANCE,
            "peer": self.client_address[1],
        }
        body = json.dumps(seen).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Set-Cookie", "app=1; Domain=localhost; Path=/")
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        """Returns each chunk of the request as soon as it arrives."""
        self.send_response(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for chunk in self.chunks():
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")

    def chunks(self) -> Iterator[bytes]:
        if "Content-Length" in self.headers:
            if body := self.rfile.read(int(self.headers["Content-Length"])):
                yield body
            return
        while size := int(self.rfile.readline(), 16):
            yield self.rfile.read(size + 2)[:-2]
        self.rfile.readline()


class Server(ThreadingHTTPServer):
    request_queue_size = 128


def serve_websockets(port: int) -> None:
    from websockets.sync.server import ServerConnection, serve

    def echo(socket: ServerConnection) -> None:
        socket.send(str(socket.request))
        for message in socket:
            socket.send(message)

    # Pings would time out during a long outage.
    server = serve(echo, "127.0.0.1", port, ping_interval=None)
    threading.Thread(target=server.serve_forever, daemon=True).start()


if __name__ == "__main__":
    if len(sys.argv) > 2:
        serve_websockets(int(sys.argv[2]))
    Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
