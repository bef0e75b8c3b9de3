"""Measures an agent's pull of an image while other programs overload the CPUs."""

import os
import shutil
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import image
from cluster import AGENT, NODES, Cluster, eventually, run
from report import heading, row, seconds
from router import Limit

ROUNDS = int(os.environ.get("ROUNDS", "5"))
OVERLOAD = 10
RTT_MS = 2
# The nodes' links, each with the size of an image in MiB.
LINKS = [(Limit(mbit=100, queue_ms=120), 64), (None, 128)]
PORT = "7700"


class _Pull(NamedTuple):
    # The seconds until the agent has received the image, and until a command has run in it.
    download: float
    total: float
    # The limits that the nodes have put on bulk data meanwhile, in bytes per second.
    limits: list[float]


def pulls(cluster: Cluster, _url: str) -> None:
    for number, (limit, mebibytes) in enumerate(LINKS):
        link = f"{limit.mbit} Mbit/s" if limit else "an unlimited link"
        heading(f"Pulls of {mebibytes} MiB over {link}, with the CPUs overloaded {OVERLOAD} times")
        limits = dict.fromkeys(NODES, limit) if limit else None
        downloads = []
        totals = []
        for turn in range(1, ROUNDS + 1):
            name = f"random-{number}-{turn}"
            archive = Path(image.build(cluster.directory / name, random_bytes=mebibytes << 20))
            cluster.cli("image", "import", str(archive), f"--name={name}")
            with cluster.network.shaped(RTT_MS, cluster.addresses, limits=limits), _overload():
                copy = seconds(partial(_copy, cluster, archive))
                pull = _pull(cluster, name, archive.stat().st_size)
            shutil.rmtree(archive.parent)
            downloads.append(copy / pull.download)
            totals.append(copy / pull.total)
            lowest = f"{min(pull.limits) * 8 / 1e6:.0f} Mbit/s" if pull.limits else "none"
            times = f"a copy takes {copy:.1f} s, and the whole start {pull.total:.1f} s"
            row(f"download {turn}, seconds", f"{pull.download:.1f}", f"{times}; lowest limit: {lowest}")
        for name, ratios in {
            "speed against a plain copy": downloads,
            "with unpacking and a start": totals,
        }.items():
            row(name, f"{statistics.median(ratios):.2f}", f"from {min(ratios):.2f} to {max(ratios):.2f}")


def _pull(cluster: Cluster, name: str, size: int) -> _Pull:
    observer = cluster.spawn(AGENT, ["sleep", "infinity"])
    devices = Path(f"/proc/{observer.pid}/net/dev")
    eventually("the observer", lambda: Path(f"/proc/{observer.pid}/comm").read_text() == "sleep\n")

    def received() -> int:
        return int(devices.read_text().partition("wire:")[2].split()[0])

    complete = received() + size
    began = time.perf_counter()
    with ThreadPoolExecutor() as threads:
        job = threads.submit(cluster.cli, "run", f"--image={name}", "--", "true")
        limits = threads.submit(_limits_during, cluster, job)
        eventually("the download", lambda: job.done() or received() >= complete, timeout=600, pause=0.05)
        download = time.perf_counter() - began
        job.result()
        total = time.perf_counter() - began
    observer.kill()
    observer.wait()
    return _Pull(download, total, limits.result())


def _limits_during(cluster: Cluster, job: Future[str]) -> list[float]:
    limits: list[float] = []
    while not wait([job], timeout=1).done:
        limits += (cluster.metric(node, "sandkeeper_bulk_rate_limit_bytes") for node in NODES)
    return [limit for limit in limits if limit > 0]


def _copy(cluster: Cluster, file: Path) -> None:
    """Copies a file from a node's machine to the agent's, over TCP without encryption."""
    send = f"exec busybox nc -l -p {PORT} -e busybox dd bs=1M status=none if={file}"
    receive = f"busybox dd bs=1M status=none of={file}.copy"
    connect = f"until busybox nc {cluster.addresses[NODES[0]]} {PORT} -e {receive}; do sleep 0.01; done"
    sender = cluster.spawn(NODES[0], ["sh", "-c", send])
    run([*cluster.network.on(AGENT), "setsid", "--wait", "sh", "-c", connect])
    sender.wait()
    if Path(f"{file}.copy").stat().st_size != file.stat().st_size:
        raise RuntimeError("the plain copy is incomplete")


@contextmanager
def _overload() -> Iterator[None]:
    # Linux may divide the CPUs between sessions first.
    loops = [
        subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True)
        for _ in range(OVERLOAD * len(os.sched_getaffinity(0)))
    ]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
        for loop in loops:
            loop.wait()
