"""Measures what one user's downloads do to Raft and to other users, when they fill the nodes' links."""

import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import e2b

from cluster import BOX, NEIGHBOR, NODES, Cluster, CommandError
from report import Operation, heading, row, seconds
from router import Limit

DOWNLOADS = 16
RTT_MS = 2


def elections(cluster: Cluster, _url: str) -> None:
    limit = Limit(mbit=50, queue_ms=250)
    duration = 30
    heading(f"Raft during {duration} s of {_describe(limit)}")
    cluster.elect(NODES[0])
    before = _term(cluster)
    with _limited(cluster, limit), _downloads(cluster) as downloads:
        time.sleep(duration)
        _print_throughput(downloads)
    time.sleep(2)  # An election may be under way.
    row("new terms", str(_term(cluster) - before))


def fairness(cluster: Cluster, url: str) -> None:
    limit = Limit(mbit=100, queue_ms=120)
    heading(f"Slowdown of another user's command during {_describe(limit)}")
    cluster.elect(NODES[0])
    box = cluster.e2b(url)
    commands: dict[str, Operation] = {
        "exec": lambda: cluster.cli("exec", BOX, "--", "true"),
        "E2B command": lambda: box.commands.run("true"),
    }
    with _limited(cluster, limit):
        idle = {name: statistics.median(_sample(command, 3)) for name, command in commands.items()}
        with _downloads(cluster) as downloads:
            time.sleep(5)  # The queues fill.
            for name, command in commands.items():
                samples = _sample(command, 12)
                busy = statistics.median(samples)
                medians = f"{idle[name] * 1000:.0f} ms when idle, {busy * 1000:.0f} ms under load"
                failures = f"{samples.count(float('inf'))} of {len(samples)} failed"
                row(name, f"{busy / idle[name]:.1f}", f"{medians}; slowest {max(samples):.1f} s; {failures}")
            _print_throughput(downloads)
    box.kill()


class _Download:
    """An endless command output, whose bytes are counted."""

    def __init__(self, cluster: Cluster) -> None:
        command = cluster.command("exec", BOX, "--deadline=1m", "--", "cat", "/dev/zero", user=NEIGHBOR)
        self.started = time.monotonic()
        self.received = 0
        self.process = subprocess.Popen(
            [*cluster.network.on(NEIGHBOR), *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
        )
        threading.Thread(target=self._drain, daemon=True).start()

    def _drain(self) -> None:
        assert self.process.stdout
        while chunk := self.process.stdout.read(1 << 16):
            self.received += len(chunk)


@contextmanager
def _downloads(cluster: Cluster) -> Iterator[list[_Download]]:
    downloads = [_Download(cluster) for _ in range(DOWNLOADS)]
    try:
        yield downloads
    finally:
        for download in downloads:
            download.process.kill()
            download.process.wait()


def _print_throughput(downloads: list[_Download]) -> None:
    now = time.monotonic()
    mbit = sum(download.received * 8 / 1e6 / (now - download.started) for download in downloads)
    failed = sum(download.process.poll() is not None for download in downloads)
    row("downloads, Mbit/s in total", f"{mbit:.0f}", f"{failed} of {len(downloads)} failed")


def _sample(command: Operation, duration: float) -> list[float]:
    """Repeats a command for `duration` seconds. A failure counts as infinitely slow."""
    deadline = time.monotonic() + duration
    samples = []
    while time.monotonic() < deadline:
        try:
            samples.append(seconds(command))
        except (CommandError, e2b.SandboxException) as error:
            print(str(error).strip(), file=sys.stderr)
            samples.append(float("inf"))
        time.sleep(0.1)
    return samples


def _limited(cluster: Cluster, limit: Limit) -> AbstractContextManager[None]:
    return cluster.network.shaped(RTT_MS, cluster.addresses, limits=dict.fromkeys(NODES, limit))


def _describe(limit: Limit) -> str:
    return f"{DOWNLOADS} downloads, at {limit.mbit} Mbit/s per node with a queue of {limit.queue_ms} ms"


def _term(cluster: Cluster) -> int:
    return int(max(cluster.metric(node, "sandkeeper_raft_term") for node in NODES))
