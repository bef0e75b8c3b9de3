"""Runs exchanges in a sandbox, and prints a line with what the client saw of each: `clients.py FUNCTION`.

Each exchange has a pattern for that line, so that one which fails in all sandboxes alike is noticed.
"""

import http.client
import json
import re
import socket
import ssl
import subprocess
import sys
import zlib
from pathlib import Path

HOST = "api.test"
TIMEOUT = 20
UPLOAD = 4 << 20
WHOLE = " 200 (?!.*error)"
# Clients differ in whether they accept it.
IRREGULAR = " 200|error"
ODD_TARGET = '/odd/../<a>`{|}^\\//%zz?q=stars:>10&"b"=[<]'
MANY_HEADERS = {f"x-{number}": "1" for number in range(150)}
EXPECT = {"Expect": "100-continue"}
CURL = ["curl", "-s", "-m", str(TIMEOUT)]

tls = ssl.create_default_context()
tls.options |= ssl.OP_IGNORE_UNEXPECTED_EOF
strict_tls = ssl.create_default_context()
strict_tls.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
strict_tls.set_alpn_protocols(["http/1.1"])
node_command = ["node", Path(__file__).with_name("client.mjs")]
node_process = subprocess.Popen(node_command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def brief(data):
    return data if len(data) < 900 else f"{data[:200]} ({len(data)} bytes, {zlib.crc32(data)})"


def curl(scheme, path, method, headers, size):
    command = [*CURL, "-g", "--path-as-is", "-D", "/dev/stderr", "--expect100-timeout", str(TIMEOUT)]
    command += [f"https://{HOST}{path}"] if scheme == "h2" else ["--http1.1", f"{scheme}://{HOST}{path}"]
    command += ["-I", "-o", "/dev/null"] if method == "HEAD" else ["-X", method]
    command += [f"-H{name}: {value}" for name, value in ({"Expect": ""} | headers).items()]
    command += ["--data-binary", "@-"] if size else []
    ended = subprocess.run(command, input=bytes(size), capture_output=True)
    return f"{ended.stderr} {brief(ended.stdout)} {ended.returncode and f'error {ended.returncode}'}"


def python(scheme, path, method, headers, size):
    if scheme == "https":
        connection = http.client.HTTPSConnection(HOST, timeout=TIMEOUT, context=tls)
    else:
        connection = http.client.HTTPConnection(HOST, timeout=TIMEOUT)
    try:
        connection.request(method, path, bytes(size) or None, headers)
        got = connection.getresponse()
        return f"{got.version} {got.status} {got.reason} {got.getheaders()} {brief(got.read())}"
    except (OSError, http.client.HTTPException) as error:
        return f"error {error!r}"
    finally:
        connection.close()


def node(**request):
    print(json.dumps(request), file=node_process.stdin, flush=True)
    return node_process.stdout.readline().rstrip()


HTTP1 = [(client, scheme) for client in (curl, python, node) for scheme in ("http", "https")]
HTTP2 = [(curl, "h2"), (node, "h2")]


def report(name, pattern, seen):
    seen = re.sub(r"\w{3}, [\w :]{20} GMT", "DATE", seen)
    verdict = "" if re.search(pattern, seen) else f"UNEXPECTED, not {pattern!r}: "
    print(f"{verdict}{name}: {seen[:600]} {zlib.crc32(seen.encode())}")


def exchange(clients, path, pattern=WHOLE, method=None, headers=None, size=0):
    method = method or ("POST" if size else "GET")
    for client, scheme in clients:
        seen = client(scheme=scheme, path=path, method=method, headers=headers or {}, size=size)
        report(f"{client.__name__} {scheme} {method} {path}", pattern, seen)


def raw(text, pattern=" 200 ", schemes=("http", "https")):
    """Sends bytes, with `|` for CRLF. Reports all bytes that return, and how the connection ends."""
    for scheme in schemes:
        server, seen, protocol = (
            socket.create_connection((HOST, 80 if scheme == "http" else 443), TIMEOUT),
            b"",
            None,
        )
        if scheme == "https":
            server = strict_tls.wrap_socket(server, server_hostname=HOST, suppress_ragged_eofs=False)
            protocol = server.selected_alpn_protocol()
        with server:
            try:
                server.sendall(text.replace("|", "\r\n").encode("latin-1"))
                if "half-close" in text:
                    socket.socket.shutdown(server, socket.SHUT_WR)
                while data := server.recv(1 << 16):
                    seen += data
                end = "closed"
            except OSError as error:
                end = repr(error)
        report(f"socket {scheme} {text[:60]!a}", pattern, f"{protocol} {brief(seen)} {end}")


def head(path, method="GET", more=""):
    return f"{method} {path} HTTP/1.1|Host: {HOST}|{more}|"


def common(clients):
    exchange(clients, ODD_TARGET)
    exchange(clients, "/head", method="HEAD")
    exchange(clients, "/headers", headers=MANY_HEADERS | {"TE": "trailers"})
    exchange(clients, "/method", method="VERSION-CONTROL")
    exchange(clients, "/trailers", size=9)


def http1():
    common(HTTP1)
    for name in ("order", "hop", "notified"):
        exchange(HTTP1, f"/{name}")
    for name in ("unsized", "folded", "spaced", "many", "long", "bare-lf", "short-head"):
        exchange(HTTP1, f"/{name}", IRREGULAR)
    for name in ("short", "short-chunks", "bad-chunks", "dropped", "not-http"):
        exchange(HTTP1, f"/{name}", "error")
    exchange([(python, "https")], "/corrupt", "BAD_RECORD_MAC")
    exchange(HTTP1, "/hints", " 103 ")
    exchange(HTTP1, "/unmodified", " 304 ")
    exchange(HTTP1, "/hop", headers={"Connection": "keep-alive, A", "a": "1", "Proxy-Connection": "close"})
    exchange(HTTP1, "/upload", size=UPLOAD, headers=EXPECT)
    for headers in ({}, EXPECT):
        exchange(HTTP1, "/early", " 413 ", size=UPLOAD, headers=headers)
    for name in ("unsized", "notified", "reset", "idle", "half-close", "last?\xff\xc3\xa9#a"):
        raw(head(f"/{name}"))
    raw(head("*", "OPTIONS") + head("/head", "HEAD") + head("/trailers") + head("/last"), "( 200 .*){4}")
    raw(head("/last", "purge", "b: 1|A: \xe9\1|B: 2|"))
    raw(head("/last", more="Transfer-Encoding: chunked|") + "0A;a=b|0123456789|0|X-Sum: 1||")
    raw((head("/", more="Connection: keep-alive|") + head("/last")).replace("1.1", "1.0"), "( 200 .*){2}")
    raw(head("/websocket", more="Connection: Upgrade|Upgrade: websocket|") + "second|", "firstsecond")


def http2():
    common(HTTP2)
    exchange(HTTP2, "/hints", " 103 .*" + WHOLE)
    exchange(HTTP2, "/long", headers={"a": "~" * 40000})
    exchange(HTTP2, "/upload", " 100 .*" + WHOLE, size=UPLOAD, headers=EXPECT)
    exchange(HTTP2, "/reset", "error")
    exchange(HTTP2, "/short", "error")
    exchange([(node, "h2")], "/goaway", "bye")


def nginx():
    clients = HTTP1 + HTTP2
    exchange(clients, ODD_TARGET.replace("%zz", "%2f"))
    exchange(clients, "/headers", headers=MANY_HEADERS)
    exchange(clients, "/trailers")
    exchange(clients, "/large")
    exchange(clients, "/large", method="HEAD")
    exchange(clients, "/large", headers={"Accept-Encoding": "gzip"})
    exchange(clients, "/large", " 206 ", headers={"Range": "bytes=5-9"})
    exchange(clients, "/dropped", "error")
    exchange([each for each in clients if each[0] != node], "/early", " 413 ", size=UPLOAD)
    # nginx ends a connection after 25 requests, in HTTP/2 with a GOAWAY.
    for scheme in ("http", "https"):
        command = [
            *CURL,
            "-Z",
            "--parallel-max",
            "5",
            "-dx",
            "-w",
            " %{http_code} ",
            f"{scheme}://{HOST}/?[1-120]",
        ]
        count = subprocess.run(command, capture_output=True).stdout.count(b" 200 ")
        report(f"curl {scheme} in parallel", "^120$", str(count))


def http1_guards():
    """Where the proxy must differ from a direct connection. The server must see no "forbidden"."""
    chunked, foreign = "Transfer-Encoding: chunked|", head("/forbidden").replace(HOST, "forbidden.test")
    raw(head("/forbidden", "POST", chunked + "Content-Length: 5|") + "0||", " 400 ")
    for chunks in ("1\nx|0||", "1|xyz0||", "+1|x|0||"):
        raw(head("/", "POST", chunked) + chunks + foreign, " 400 ")
    raw(
        head("/", more="Connection: Upgrade|Upgrade: websocket|") + foreign + head("/last"),
        " 200 .* (403|421) .* 200 ",
    )
    raw(head("/last", "POST", chunked) + "0|Host: forbidden.test||")
    raw(head("/last", "POST", chunked + "X-Key: forbidden|" * 2) + "0|X-Key: forbidden||", schemes=["https"])
    raw(head("/last", more="Connection: X-Key|"), schemes=["https"])
    raw(head("/forbidden", "trace", "Connection: close|"), " 405 ")
    raw(head("/forbidden", more=f"A: {'a' * (128 << 10)}|"), " 431 ")
    raw(head("/last", more=f"A: {'a' * (127 << 10)}|"))
    raw(head("/websocket") + foreign, " 502 ")
    raw(head("/ambiguous"), " 502 ")
    raw(head("/surplus") + head("/last"), "^(?!.*Unchecked).*( 200 .*){2}")
    raw("GET /last HTTP/1.0||")
    exchange(HTTP1, "/forbidden", " 405 ", method="TRACE", size=4 * UPLOAD)


def http2_guards():
    exchange([(node, "h2")], "/push", 'may-push":"false')
    exchange([(node, "h2")], "/", " 400 ", headers={"host": "forbidden.test"})
    exchange([(node, "h2")], "/", " 421 ", headers={":authority": "forbidden.test"})
    exchange([(node, "h2")], "/forbidden", " 405 ", method="CONNECT", headers={":protocol": "websocket"})
    exchange(HTTP2, "/forbidden", " 405 (?!.*error)", method="TRACE", size=UPLOAD)
    # The connection outlives a rejection.
    each = [*CURL[1:], "-w", " %{http_code} %{num_connects} ", f"https://{HOST}/a"]
    ended = subprocess.run(["curl", *each, "--next", "-XTRACE", *each, "--next", *each], capture_output=True)
    report("curl h2 around a rejection", " 200 1 .* 405 0 .* 200 0 ", str(ended.stdout))


with node_process:
    globals()[sys.argv[1]]()
