"""A WebSocket server for a preview. It sends the Host header that it got, and then echoes messages."""

import sys

from websockets.sync.server import ServerConnection, serve


def echo(connection: ServerConnection) -> None:
    assert connection.request
    connection.send(connection.request.headers["Host"])
    for message in connection:
        connection.send(message)


if __name__ == "__main__":
    # Pings would hide a proxy's idle timeout.
    with serve(echo, "127.0.0.1", int(sys.argv[1]), ping_interval=None) as server:
        server.serve_forever()
