"""Counts the round trips of small operations, from the time that a delay adds to them."""

import time
from collections.abc import Sequence
from pathlib import Path

from cluster import AGENT, GATEWAY, NODES, Cluster, run
from report import Operation, heading, row, seconds

RTT_MS = 100
SAMPLES = 5
# An operation gets no further sample once its samples have taken this many seconds.
BUDGET = 6


def to_agent(cluster: Cluster, url: str) -> None:
    heading(f"Round trips to the agent, at {RTT_MS} ms")
    box = cluster.e2b(url)
    box.files.write("/tmp/small", "data")
    reader = box.commands.run("cat >/dev/null", background=True, stdin=True, timeout=0)
    operations: dict[str, Operation] = {
        "E2B command": lambda: box.commands.run("true"),
        "E2B read": lambda: box.files.read("/tmp/small"),
        "E2B write": lambda: box.files.write("/tmp/small", "data"),
        "E2B send_stdin": lambda: box.commands.send_stdin(reader.pid, "data"),
        "E2B write_files, 50 files": lambda: box.files.write_files(
            [{"path": f"/tmp/small-{n}", "data": "data"} for n in range(50)]
        ),
    }
    for name, operation in operations.items():
        _count(cluster, name, operation, [AGENT])
    box.kill()


def between_nodes(cluster: Cluster, url: str) -> None:
    heading(f"Round trips between control nodes, at {RTT_MS} ms")
    site = Path(cluster.path("site"))
    site.mkdir()
    # An empty page is a single write, so Nagle's algorithm does not delay it.
    (site / "index.html").touch()
    host = cluster.serve("site", 8000, "-m", "http.server", "--protocol=HTTP/1.1", f"--directory={site}")
    with cluster.http(url) as client:

        def preview() -> None:
            client.get("/", headers={"Host": host}).raise_for_status()

        _count(cluster, "preview after 1.5 s", preview, NODES, NODES, pause=1.5)
    _count(cluster, "SSH login", lambda: run(cluster.ssh(GATEWAY, "true")), NODES, NODES)


def _count(
    cluster: Cluster,
    name: str,
    operation: Operation,
    between: Sequence[str],
    and_: Sequence[str] | None = None,
    pause: float = 0,
) -> None:
    # Clients list the first node first. As a follower, it must ask the leader for each read index.
    cluster.elect(NODES[1])
    operation()
    near = _fastest(operation, pause)
    with cluster.network.shaped(RTT_MS, between, and_):
        far = _fastest(operation, pause)
    trips = (far - near) * 1000 / RTT_MS
    row(name, f"{trips:.1f}", f"{near * 1000:.0f} ms without the delay, {far * 1000:.0f} ms with it")


def _fastest(operation: Operation, pause: float) -> float:
    deadline = time.monotonic() + BUDGET
    samples: list[float] = []
    while len(samples) < SAMPLES and time.monotonic() < deadline:
        time.sleep(pause)
        samples.append(seconds(operation))
    return min(samples)
