"""What the egress tests cannot do with curl. Runs in a sandbox: `python3 /probe.py FUNCTION ARGUMENT...`."""

import contextlib
import socket
import ssl
import sys
import time

TIMEOUT = 20
# How long a flood lasts at most, in seconds.
FLOOD_LIMIT = 30


def connect(host, port):
    return socket.create_connection((host, int(port)), TIMEOUT)


def unescape(text):
    return text.encode().decode("unicode_escape").encode("latin-1")


def send(host, port, text=""):
    """Sends text with escapes, and returns the first line of the response."""
    with connect(host, port) as server:
        server.sendall(unescape(text))
        return server.makefile().readline().strip()


def reach(host, port):
    """Only connects."""
    socket.create_connection((host, int(port)), 2).close()
    return "connected"


def each(host, port):
    """Reads a line from each address of a name. The connections share a source port."""
    lines = []
    with contextlib.ExitStack() as stack:
        for address in sorted(socket.gethostbyname_ex(host)[2]):
            server = stack.enter_context(socket.socket())
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind(("", 4444))
            server.settimeout(TIMEOUT)
            server.connect((address, int(port)))
            lines.append(server.recv(64).decode().strip())
    return " ".join(lines)


def late(host, seconds):
    """Sends a request on a connection that has been unused."""
    with connect(host, 80) as server:
        time.sleep(int(seconds))
        server.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        return server.makefile().readline().strip()


def resolve(host):
    name, _, addresses = socket.gethostbyname_ex(host)
    return f"{name} has {len(addresses)}"


def records(host, name, kind):
    """The code of a response, and the TTL of its first record."""
    message = question(*name.split("."))[:-4] + bytes([0, int(kind), 0, 1])
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(TIMEOUT)
        server.sendto(message, (host, 53))
        response = server.recv(4096)
    ttl = response[len(message) + 9] if response[7] else None
    return f"code {response[3] & 15}, TTL {ttl}, truncated {bool(response[2] & 2)}"


def datagram(host, port):
    """A refusal may be silent, so the test also checks that the server has received nothing."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(2)
        server.connect((host, int(port)))
        server.send(b"echoed")
        return server.recv(512).decode()


def question(*labels):
    """A query for the address of a name whose labels may contain any bytes."""
    name = b"".join(bytes([len(label)]) + label for label in map(unescape, labels))
    return b"id\1\0\0\1\0\0\0\0\0\0" + name + b"\0\0\1\0\1"


def query(host, *labels):
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.settimeout(2)
        server.connect((host, 53))
        server.send(question(*labels))
        return {0: "NOERROR", 3: "NXDOMAIN"}.get(server.recv(512)[3] & 15, "another code")


def hello(host, name):
    """Starts TLS with a server name that may contain any bytes."""
    name, outgoing = unescape(name), ssl.MemoryBIO()
    placeholder = "x" * len(name)
    with contextlib.suppress(ssl.SSLWantReadError):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=placeholder).do_handshake()
    with connect(host, 443) as server:
        server.sendall(outgoing.read().replace(placeholder.encode(), name))
        response = server.recv(7)
    if response == b"\x15\3\3\0\2\2\x31":
        return "access denied"
    return "handshake" if response.startswith(b"\x16") else response


def lookups(host, count):
    """Asks for `count` different names, one at a time."""
    for number in range(int(count)):
        with contextlib.suppress(TimeoutError):
            query(host, f"name{number}", "test")
    return "done"


def flood(host, count, name_server):
    """Tries to hold `count` connections, and prints how many it has. Then floods TCP and DNS."""
    address, held = socket.gethostbyname(host), []
    for _ in range(int(count)):
        with contextlib.suppress(OSError):
            server = connect(address, 22)
            if server.recv(64):
                held.append(server)
    print(len(held), flush=True)
    end, message = time.monotonic() + FLOOD_LIMIT, question("flood", "test")
    with socket.socket(type=socket.SOCK_DGRAM) as queries:
        while time.monotonic() < end:
            queries.sendto(message, (name_server, 53))
            with socket.socket() as extra:
                extra.setblocking(False)
                extra.connect_ex((address, 22))


if __name__ == "__main__":
    try:
        print(globals()[sys.argv[1]](*sys.argv[2:]))
    except OSError as error:
        print("failed:", error)
