"""Clients work through real nginx and HAProxy.

Most scenarios wait longer than a proxy's timeout, so all selected ones run at once, each in a thread.
"""

import hashlib
import json
import os
import select
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from websockets.sync.client import connect

from cluster import BOX, NEIGHBOR, NODES, Cluster, eventually, run
from proxies import GATEWAYS, KINDS, STOPPED_GATEWAY, Proxy

# Longer than the default timeouts of HAProxy on Debian (50 s) and of nginx (60 s).
QUIET = 70
QUIET_SCRIPT = f"echo first; sleep {QUIET}; echo last"
# Output that takes longer than this was buffered. The scripts that produce it run for much longer.
PROMPT = 10
EXEC = f"/v1/sandboxes/{BOX}/exec"

Scenario = Callable[[Proxy], None]


@dataclass(frozen=True)
class Case:
    kind: str
    # `default`, `shipped`, or `restarted`, which has the default settings and serves only one scenario.
    setup: str
    scenario: Scenario

    @property
    def machine(self) -> str:
        return f"{self.kind}-{self.setup}"


CASES: list[Case] = []


def behind(*setups: str) -> Callable[[Scenario], Scenario]:
    def register(scenario: Scenario) -> Scenario:
        CASES.extend(Case(kind, setup, scenario) for kind in KINDS for setup in setups)
        return scenario

    return register


@behind("default", "shipped")
def quiet_e2b_command_returns(proxy: Proxy) -> None:
    box = proxy.cluster.e2b(proxy.url)
    assert box.commands.run(QUIET_SCRIPT, timeout=QUIET + 30).stdout == "first\nlast\n"


@behind("default")
def e2b_output_is_not_buffered(proxy: Proxy) -> None:
    box = proxy.cluster.e2b(proxy.url)
    arrivals: list[float] = []
    start = time.monotonic()
    box.commands.run(f"echo first; sleep {2 * PROMPT}", on_stdout=lambda _: arrivals.append(time.monotonic()))
    assert arrivals[0] - start < PROMPT


@behind("default", "shipped")
def quiet_rest_stream_is_prompt_and_returns(proxy: Proxy) -> None:
    body = {"command": ["sh", "-c", QUIET_SCRIPT]}
    start = time.monotonic()
    with proxy.cluster.http(proxy.url) as api, api.stream("POST", f"{EXEC}/stream", json=body) as response:
        events = event_data(response.raise_for_status().iter_lines())
        assert next(events) == {"data": "first\n"}
        assert time.monotonic() - start < PROMPT
        assert next(events) == {"data": "last\n"}
        assert next(events)["exit_code"] == 0


@behind("default")
def quiet_rest_events_are_prompt_and_continue(proxy: Proxy) -> None:
    name = create(proxy, "sleep 600")
    query = f"/v1/events?name={name}&from_revision=1&type=sandbox_running,sandbox_suspended"
    start = time.monotonic()
    with proxy.cluster.http(proxy.url) as api, api.stream("GET", query) as response:
        events = event_data(response.raise_for_status().iter_lines())
        assert next(events)["type"] == "sandbox_running"
        assert time.monotonic() - start < PROMPT
        time.sleep(QUIET)
        proxy.cluster.cli("suspend", name)
        start = time.monotonic()
        assert next(events)["type"] == "sandbox_suspended"
        assert time.monotonic() - start < PROMPT


@behind("default")
def rest_log_is_not_buffered(proxy: Proxy) -> None:
    path = f"/v1/sandboxes/{create(proxy, QUIET_SCRIPT)}/logs?follow=true"
    start = time.monotonic()
    with proxy.cluster.http(proxy.url) as api, api.stream("GET", path) as response:
        assert next(response.raise_for_status().iter_lines()) == "first"
        assert time.monotonic() - start < PROMPT


@behind("default", "shipped")
def idle_ssh_session_stays_open(proxy: Proxy) -> None:
    assert run(proxy.cluster.ssh(proxy.machine, QUIET_SCRIPT)) == "first\nlast\n"


@behind("default", "shipped")
def quiet_cli_exec_returns(proxy: Proxy) -> None:
    with cli(proxy, "exec", BOX, "--", "sh", "-c", QUIET_SCRIPT) as client:
        assert output(client) == "first\nlast\n"


@behind("default")
def quiet_cli_wait_returns(proxy: Proxy) -> None:
    name = create(proxy, "sleep 600")
    with cli(proxy, "wait", name, "--for=suspended", "--deadline=2m") as client:
        time.sleep(QUIET)
        assert client.poll() is None, output(client)
        proxy.cluster.cli("suspend", name)
        output(client)


@behind("default")
def quiet_cli_watch_continues(proxy: Proxy) -> None:
    name = create(proxy, "sleep 600")
    with cli(proxy, "watch", name, "--type=sandbox-suspended", "--output=json") as client:
        time.sleep(QUIET)
        proxy.cluster.cli("suspend", name)
        assert name in first_line(client)


@behind("default")
def quiet_cli_logs_continue(proxy: Proxy) -> None:
    with cli(proxy, "logs", "--follow", create(proxy, QUIET_SCRIPT)) as client:
        assert output(client) == "first\nlast\n"


@behind("restarted")
def cli_exec_survives_a_restart_of_the_balancer(proxy: Proxy) -> None:
    with cli(proxy, "exec", BOX, "--", "sh", "-c", "echo first; sleep 20; echo last") as client:
        assert first_line(client) == "first\n"
        proxy.kill()
        time.sleep(4)
        proxy.start()
        assert output(client) == "last\n"


@behind("default")
def terminated_cli_exec_ends_its_command_at_once(proxy: Proxy) -> None:
    time.sleep(25)  # The other scenarios keep the CPUs busy while they start.
    with cli(proxy, "exec", BOX, "--", "sh", "-c", "echo $$; exec sleep 600") as client:
        probe = f"test -d /proc/{int(first_line(client))} || echo gone"
        client.terminate()
        # After a bare disconnect, the command would wait 15 s for its client.
        eventually("the command to end", lambda: proxy.cluster.cli("exec", BOX, "--", "sh", "-c", probe), 5)


@behind("shipped")
def late_rest_response_arrives(proxy: Proxy) -> None:
    with proxy.cluster.http(proxy.url) as api:
        response = api.post(EXEC, json={"command": ["sh", "-c", QUIET_SCRIPT], "timeout": QUIET + 30})
    assert response.raise_for_status().json()["stdout"] == "first\nlast\n"


@behind("shipped")
def quiet_rest_log_continues(proxy: Proxy) -> None:
    with proxy.cluster.http(proxy.url) as api:
        response = api.get(f"/v1/sandboxes/{create(proxy, QUIET_SCRIPT)}/logs?follow=true")
    assert response.raise_for_status().text == "first\nlast\n"


@behind("shipped")
def large_upload_arrives_intact(proxy: Proxy) -> None:
    time.sleep(35)  # Keeps this load away from the scenarios that measure time.
    data = os.urandom(20 << 20)
    path = f"/tmp/{proxy.machine}"
    with proxy.cluster.http(proxy.url) as api:
        api.put(f"/v1/sandboxes/{BOX}/files", params={"path": path}, content=data).raise_for_status()
    digest = proxy.cluster.cli("exec", BOX, "--", "sha256sum", path).split()[0]
    assert digest == hashlib.sha256(data).hexdigest()


@behind("shipped")
def preview_keeps_its_host_and_an_idle_websocket(proxy: Proxy) -> None:
    port = 8000 + KINDS.index(proxy.kind)
    host = proxy.cluster.serve(proxy.machine, port, str(Path(__file__).with_name("echo.py")), str(port))
    with connect(
        f"wss://{host}/",
        sock=socket.create_connection((proxy.address, 443)),
        ssl=proxy.cluster.tls(),
        server_hostname=proxy.address,
        ping_interval=None,
    ) as websocket:
        assert websocket.recv(PROMPT) == host
        time.sleep(QUIET)
        websocket.send("hello")
        assert websocket.recv(PROMPT) == "hello"


def create(proxy: Proxy, script: str) -> str:
    """Starts a container without using the proxy, and returns its name."""
    name = f"test-{uuid.uuid4().hex[:8]}"
    proxy.cluster.cli(
        "create", name, "--image=busybox", "--mode=strong", "--deadline=1m", "--", "sh", "-c", script
    )
    return name


def event_data(lines: Iterator[str]) -> Iterator[dict[str, object]]:
    return (json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:"))


@contextmanager
def cli(proxy: Proxy, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs the command line on a machine that reaches the control nodes only through the proxy."""
    command = [
        *proxy.cluster.network.on(NEIGHBOR),
        *proxy.cluster.command(*arguments, servers=[proxy.machine]),
    ]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, bufsize=0) as client:
        try:
            yield client
        finally:
            client.kill()


def first_line(client: subprocess.Popen[bytes]) -> str:
    assert client.stdout
    assert select.select([client.stdout], [], [], 30)[0], "the client printed nothing"
    return client.stdout.readline().decode() or output(client)


def output(client: subprocess.Popen[bytes]) -> str:
    """Waits for a successful exit, and returns the remaining output."""
    stdout, stderr = client.communicate(timeout=QUIET + 30)
    assert client.returncode == 0, stderr.decode()
    return stdout.decode()


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> Iterator[dict[Case, Future[None]]]:
    tests = [item for item in request.session.items if isinstance(item, pytest.Function)]
    cases = [case for test in tests if isinstance(case := test.callspec.params.get("case"), Case)]
    machines = {case.machine: case for case in cases}
    # The cluster stops first, which ends the scenarios that still wait.
    with (
        ThreadPoolExecutor(len(cases)) as pool,
        Cluster.start(*GATEWAYS[1:], STOPPED_GATEWAY, *machines) as cluster,
    ):
        for gateway in GATEWAYS:
            cluster.start_gateway(gateway, "--behind-tls-proxy")
        cluster.network.block(NEIGHBOR, NODES)
        proxies = {name: Proxy(cluster, c.kind, name, c.setup == "shipped") for name, c in machines.items()}
        futures = {}
        for case in cases:
            futures[case] = pool.submit(case.scenario, proxies[case.machine])
            time.sleep(0.2)  # Spreads the load of starting.
        yield futures


@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.machine}-{case.scenario.__name__}")
def test_scenario(case: Case, outcomes: dict[Case, Future[None]]) -> None:
    outcomes[case].result(timeout=2 * QUIET)
