"""Previews of process sandboxes, through two gateways that allow a sandbox 3 connections each."""

import hashlib
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import httpx
import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection, connect

GATEWAYS = os.environ["SANDKEEPER_TEST_GATEWAYS"].split(",")
ADDRESS = ("127.0.0.1", int(GATEWAYS[0].rsplit(":", 1)[1]))
HTTP, WEBSOCKET, CLOSED, SUSPENDING, STOPPING = map(int, os.environ["SANDKEEPER_TEST_PORTS"].split(","))
API_KEY = os.environ["E2B_API_KEY"]
TOKEN_HEADER = "e2b-traffic-access-token"
APP = [sys.executable, str(Path(__file__).with_name("preview_app.py"))]
LONG = 90
client = httpx.Client(timeout=LONG, trust_env=False, limits=httpx.Limits(max_connections=64))


def cli(line: str, *more: str) -> str:
    command = [os.environ["SANDKEEPER_TEST_BINARY"], *line.split(), *more]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=LONG).stdout.strip()


def api(method: str, path: str, body: object = None) -> Any:
    response = client.request(method, GATEWAYS[0] + path, json=body, headers={"x-api-key": API_KEY})
    assert response.is_success, response.text
    return response.json()


@dataclass
class Sandbox:
    id: str
    token: str

    @staticmethod
    def create(name: str, flags: str, *command: str) -> "Sandbox":
        cli(f"create {name} --mode strong --grace 0s {flags} --", *command)
        token = api("POST", f"/v1/sandboxes/{name}/preview", {"port": HTTP})["token"]
        return Sandbox(api("GET", f"/v1/sandboxes/{name}")["id"], token)

    def host(self, port: int) -> str:
        return f"{port}-{self.id}.{os.environ['E2B_DOMAIN']}"

    def send(
        self, port: int, headers: dict[str, str], path: str = "/", method: str = "GET", gateway: int = 0
    ) -> httpx.Response:
        request = httpx.Request(
            method, GATEWAYS[gateway] + path, headers={"host": self.host(port), **headers}
        )
        return client.send(request)

    def websocket(self, headers: dict[str, str], query: str = "") -> ClientConnection:
        url = f"ws://{self.host(WEBSOCKET)}/{query}"
        return connect(
            url, sock=socket.create_connection(ADDRESS), additional_headers=headers, open_timeout=LONG
        )

    @property
    def header(self) -> dict[str, str]:
        return {TOKEN_HEADER: self.token}

    @property
    def cookie(self) -> dict[str, str]:
        return {"cookie": f"sandkeeper_preview={self.token}"}


@pytest.fixture(scope="module")
def web() -> Sandbox:
    flags = f"--port {HTTP} --port {WEBSOCKET} --port {CLOSED} --ready-tcp {HTTP} --ready-period 100ms"
    return Sandbox.create("web", flags, *APP, str(HTTP), str(WEBSOCKET))


@pytest.fixture(scope="module", autouse=True)
def sleepers() -> tuple[Sandbox, Sandbox]:
    """They are created first, and become idle during the other tests."""
    flags = f"--idle-timeout 1s --port {SUSPENDING} --ready-tcp {SUSPENDING} --ready-period 100ms"
    suspending = Sandbox.create("suspending", flags, *APP, str(SUSPENDING))
    flags = f"--idle-timeout 1s --idle-action stop --port {STOPPING} --public-port {STOPPING}"
    listens_late = ["sh", "-c", 'sleep 0.3; exec "$@"', "sh", *APP, str(STOPPING)]
    return suspending, Sandbox.create("stopping", flags, *listens_late)


def test_a_private_preview_takes_each_kind_of_token_and_passes_none_on(web: Sandbox) -> None:
    access_token = api("GET", f"/sandboxes/{web.id}")["envdAccessToken"]
    own = {"authorization": "Bearer of-the-app"}
    for headers in [web.header, {"x-access-token": access_token}, {"x-api-key": API_KEY}, web.cookie]:
        response = web.send(HTTP, {**headers, **own}, gateway=1)
        assert response.status_code == 200, response.text
        assert response.json()["headers"]["authorization"] == own["authorization"]
        assert not any(token in response.text for token in [web.token, access_token, API_KEY])
    assert "authorization" not in web.send(HTTP, {"authorization": f"Bearer {API_KEY}"}).json()["headers"]


def test_other_tokens_open_nothing_and_reveal_nothing(
    web: Sandbox, sleepers: tuple[Sandbox, Sandbox]
) -> None:
    private = web.send(HTTP, {})
    assert (private.status_code, private.json()["reason"]) == (403, "PREVIEW_PRIVATE")
    for response in [
        Sandbox("0" * 32, "").send(HTTP, {}),
        Sandbox("x", "").send(1, {}),
        web.send(HTTP, sleepers[0].header),
    ]:
        assert (response.status_code, response.text) == (403, private.text)
    viewer = cli("token create viewer --role viewer -n default")
    stranger = cli("token create stranger --role user -n other --grant process")
    assert [web.send(HTTP, {"x-api-key": token}).status_code for token in [viewer, stranger]] == [403, 404]


def test_a_link_is_exchanged_for_a_cookie_that_other_origins_cannot_use(web: Sandbox) -> None:
    origin = f"http://{web.host(HTTP)}"
    link = api("POST", "/v1/sandboxes/web/preview", {"port": HTTP})["url"]
    assert link == f"{origin}/?sandkeeper_token={web.token}"
    redirect = web.send(HTTP, {}, f"//elsewhere/?a=1&sandkeeper_token={web.token}")
    assert (redirect.status_code, redirect.headers["location"]) == (303, f"{origin}//elsewhere/?a=1")
    assert redirect.headers["set-cookie"] == f"{web.cookie['cookie']}; Path=/; HttpOnly; SameSite=Lax"

    page = web.send(HTTP, {"cookie": f"app=1; {web.cookie['cookie']}"})
    assert page.json()["headers"]["cookie"] == "app=1"
    assert page.headers["set-cookie"] == "app=1; Path=/"
    assert web.send(HTTP, {**web.cookie, "origin": origin}, method="POST").status_code == 200
    sibling = {"origin": f"http://80-other.{os.environ['E2B_DOMAIN']}"}
    for headers in [sibling, {"sec-fetch-site": "same-site", "sec-fetch-dest": "image"}]:
        assert web.send(HTTP, {**web.cookie, **headers}).json()["reason"] == "CROSS_ORIGIN_REQUEST"
    with pytest.raises(InvalidStatus, match="403"):
        web.websocket({**web.cookie, **sibling})


def test_headers_are_rewritten_for_both_versions_of_http(web: Sandbox) -> None:
    spoofed = {"x-forwarded-host": "bank.example", "x-forwarded-for": "192.0.2.1", "forwarded": "for=x"}
    seen = web.send(
        HTTP, {**web.header, **spoofed, "connection": "x-hop", "x-hop": "1"}, "/a%20b?c=%2F"
    ).json()
    expected = {
        "host": web.host(HTTP),
        "x-forwarded-host": web.host(HTTP),
        "x-forwarded-proto": "http",
        "x-forwarded-for": "192.0.2.1, 127.0.0.1",
    }
    assert (seen["path"], seen["headers"]) == ("/a%20b?c=%2F", expected)

    with httpx.Client(http1=False, http2=True, trust_env=False, timeout=LONG) as http2:
        headers = [("host", web.host(HTTP)), ("cookie", "a=1"), *web.cookie.items(), ("cookie", "b=2")]
        response = http2.get(GATEWAYS[0], headers=headers)
        assert (response.http_version, response.json()["headers"]["cookie"]) == ("HTTP/2", "a=1; b=2")
        assert http2.post(GATEWAYS[0], headers=headers, content=iter([b"one", b"two"])).text == "onetwo"
        refused = http2.get(GATEWAYS[0], headers=[*headers, ("cookie", "c=" + "a" * 70_000)])
        assert (refused.status_code, refused.json()["reason"]) == (431, "HEADERS_TOO_LARGE")


def test_a_preview_on_the_gateways_origin_cannot_affect_a_browser(web: Sandbox) -> None:
    routed = {"e2b-sandbox-id": web.id, "e2b-sandbox-port": str(HTTP)}
    response = client.get(GATEWAYS[0], headers={**routed, **web.header})
    assert response.status_code == 200 and "set-cookie" not in response.headers
    assert response.headers["content-security-policy"] == "sandbox"
    assert client.get(GATEWAYS[0], headers={**routed, **web.cookie}).status_code == 403


def test_a_large_body_is_streamed_in_both_directions_at_once(web: Sandbox) -> None:
    connection = HTTPConnection(*ADDRESS, timeout=LONG)
    connection.putrequest("POST", "/", skip_host=True)
    for name, value in {"host": web.host(HTTP), "transfer-encoding": "chunked", **web.header}.items():
        connection.putheader(name, value)
    connection.endheaders(b"5\r\nfirst\r\n")
    response = connection.getresponse()
    assert response.read(5) == b"first", "the response begins before the request has ended"
    sent, received = hashlib.sha256(), hashlib.sha256()

    def upload() -> None:
        for _ in range(16):
            chunk = os.urandom(1 << 20)
            sent.update(chunk)
            connection.send(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        connection.send(b"0\r\n\r\n")

    threading.Thread(target=upload, daemon=True).start()
    while chunk := response.read(1 << 20):
        received.update(chunk)
    assert received.digest() == sent.digest()
    connection.close()


def test_a_websocket_carries_messages(web: Sandbox) -> None:
    own_page = {**web.cookie, "origin": f"http://{web.host(WEBSOCKET)}"}
    for headers, query in [(own_page, ""), ({}, f"?sandkeeper_token={web.token}")]:
        with web.websocket(headers, query) as websocket:
            assert web.token not in str(websocket.recv(LONG))
            for message in ("text", os.urandom(500_000)):
                websocket.send(message)
                assert websocket.recv(LONG) == message
        assert websocket.close_code == 1000


def test_a_closed_port_is_explained(web: Sandbox) -> None:
    response = web.send(CLOSED, web.header)
    assert response.status_code == 502 and f"nothing listens on port {CLOSED}" in response.text
    assert web.send(49983, web.header, "/files?path=/x").status_code == 401, (
        "the port of E2B's SDKs is never forwarded"
    )


def test_a_burst_shares_few_connections(web: Sandbox) -> None:
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda _: web.send(HTTP, web.header), range(64)))
    assert {response.status_code for response in responses} == {200}
    assert len({response.json()["peer"] for response in responses}) < 32


def test_closing_a_public_port_or_revoking_a_token_ends_open_connections(web: Sandbox) -> None:
    temporary = {"x-api-key": cli("token create temporary --role user -n default --grant process")}
    with ExitStack() as stack:
        websockets = [stack.enter_context(web.websocket(temporary))]
        cli(f"update web --public-port {HTTP} --public-port {WEBSOCKET}")
        deadline = time.monotonic() + LONG
        while web.send(HTTP, {}).status_code != 200:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert API_KEY not in web.send(HTTP, {"authorization": f"Bearer {API_KEY}"}).text
        assert web.send(CLOSED, {}).status_code == 403
        websockets += [stack.enter_context(web.websocket({})) for _ in range(2)]

        # The sandbox's share is used up. A request is refused, and a command is not.
        waiting = stack.enter_context(ThreadPoolExecutor(1)).submit(web.send, HTTP, web.header)
        assert api("POST", "/v1/sandboxes/web/exec", {"command": ["echo", "in"]})["stdout"] == "in\n"
        assert not waiting.done() or waiting.result().status_code == 429

        cli("update web --no-public-ports")
        cli("token revoke temporary")
        for websocket in websockets:
            websocket.recv(LONG)
            with pytest.raises(ConnectionClosed):
                websocket.recv(LONG)
    assert web.send(HTTP, {}).status_code == 403


def test_only_authorized_requests_wake_a_sandbox_and_only_an_idle_one(
    sleepers: tuple[Sandbox, Sandbox],
) -> None:
    suspending, stopping = sleepers
    cli("wait suspending --for suspended --deadline 1m")
    cli("wait stopping --for stopped --deadline 1m")
    assert suspending.send(SUSPENDING, {}).status_code == 403
    assert api("GET", "/v1/sandboxes/suspending")["phase"] == "suspended"

    def request(index: int) -> httpx.Response:
        if index < 4:
            return suspending.send(SUSPENDING, suspending.header, gateway=index % 2)
        return stopping.send(STOPPING, {}, gateway=index % 2)

    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(request, range(8)))
    assert all(response.status_code == 200 for response in responses), [
        response.text for response in responses
    ]
    assert len({response.json()["instance"] for response in responses}) == 2, "each sandbox was woken once"

    cli("suspend suspending")
    refused = suspending.send(SUSPENDING, {"x-api-key": API_KEY})
    assert (refused.status_code, refused.json()["reason"]) == (503, "NOT_RUNNING")
