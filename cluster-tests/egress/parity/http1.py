"""A server that sends scripted bytes for each path, and records the exact bytes of requests. See serve.sh."""

import contextlib
import os
import re
import socket
import ssl
import struct
import threading
import zlib
from pathlib import Path

OK = b"HTTP/1.1 200 Fine\r\n"
REST = b"Content-Length: 2\r\n\r\nok"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
UNSIZED = b"HTTP/1.0 200 OK\r\n\r\n" + Path("large").read_bytes()
TOO_LARGE = b"HTTP/1.1 413 Too Large\r\nConnection: close\r\n" + REST

# The connection stays open after these.
OPEN = {
    "order": OK + b"b: 1\r\nA-a: 2\r\nB: 3\r\nEmpty:\r\nLatin: \xe9\r\n" + REST,
    "folded": OK + b"A: b\r\n c\r\n" + REST,
    "many": OK + b"Set-Cookie: a=1\r\n" * 300 + REST,
    "long": OK + b"A: " + b"a" * 70000 + b"\r\n" + REST,
    "bare-lf": b"HTTP/1.1 200\nContent-Length: 2\n\nok",
    "hop": OK + b"Connection: keep-alive, A\r\nKeep-Alive: timeout=9\r\nA: 1\r\nUpgrade: h2\r\n" + REST,
    "hints": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + REST,
    "trailers": CHUNKED + b"02;a=b\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n",
    "head": OK + b"Content-Length: 9\r\n\r\n",
    "unmodified": b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n",
    "ambiguous": OK + b"Content-Length: 1\r\n" + REST,
    "surplus": OK + REST + b"HTTP/1.1 200 Unchecked\r\n" + REST,
}
# It is closed after these. Only "notified" sends a close_notify.
LAST = {
    "last": OK + REST,
    "spaced": OK + b"A : b\r\nno colon\r\n" + REST,
    "unsized": UNSIZED,
    "notified": UNSIZED,
    "corrupt": OK + b"\r\n",
    "reset": OK + b"\r\nok",
    "short": OK + b"Content-Length: 9\r\n\r\nok",
    "short-chunks": CHUNKED + b"2\r\nok\r\n",
    "short-head": OK + b"A: ",
    "bad-chunks": CHUNKED + b"no\r\n",
    "dropped": b"",
    "not-http": b"hello\n",
    "idle": OK + REST + b"HTTP/1.1 408 Timeout\r\n" + REST,
    "early": TOO_LARGE,
    "half-close": OK + REST,
    "websocket": b"HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nfirst",
}


def read_block(reader):
    text = b""
    while (line := reader.readline()) != b"\r\n":
        if not line:
            raise EOFError
        text += line
    return text


def read_body(reader, head):
    if length := re.search(rb"(?i)content-length: (\d+)", head):
        return reader.read(int(length[1]))
    body = b""
    while b"chunked" in head:
        body += (line := reader.readline())
        if not (size := int(line.split(b";")[0], 16)):
            return body + read_block(reader)
        body += reader.read(size + 2)
    return body


def record(scheme, number, head, body):
    key = re.search(rb"(?i)x-key: (.*)\r\n", head)
    key, head = (key[1].decode(), head.replace(key[0], b"")) if key else ("-", head)
    with open("seen", "a") as seen:
        seen.write(f"{scheme} {key} request {number}: {head} {body[-80:]} {zlib.crc32(body)}\n")


def converse(client, reader, scheme):
    name, number = "", 0
    while name not in LAST:
        head, number = read_block(reader), number + 1
        name = re.search(rb" /?([a-z-]*)", head)[1].decode()
        if name != "early" and b"100-continue" in head:
            client.sendall(b"HTTP/1.1 100 Go On\r\nA: 1\r\n\r\n")
        record(scheme, number, head, b"" if name == "early" else read_body(reader, head))
        if name == "half-close":
            reader.read()
        client.sendall((OPEN | LAST).get(name, OK + REST))
    if name == "notified" and scheme == "https":
        client.unwrap()
    elif name == "corrupt":
        os.write(client.fileno(), b"\x17\3\3\0\x20" + bytes(32))
    elif name == "reset":
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    elif name == "early":
        reader.read()
    elif name == "websocket":
        client.sendall(reader.readline())


def serve(client, scheme):
    with contextlib.suppress(OSError, EOFError, ValueError):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if scheme == "https":
            client = tls.wrap_socket(client, server_side=True)
        with client, client.makefile("rb") as reader:
            converse(client, reader, scheme)


def accept(listener, scheme):
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0], scheme)).start()


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
tls.load_cert_chain("server.crt", "server.key")
plain, secure = (socket.create_server(("", port)) for port in (9010, 9011))
Path("ready").touch()
threading.Thread(target=accept, args=(plain, "http")).start()
accept(secure, "https")
