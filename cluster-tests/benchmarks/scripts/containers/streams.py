"""Measures a command's output and input against plain relays. See `cargo measure streams --help`."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import dev
import turns

MEBIBYTES = int(os.environ.get("MIB", "2048"))
# The most data in one of Sandkeeper's messages.
BLOCK = "bs=256K"
RELAY = ["busybox", "dd", BLOCK, "status=none"]
SOURCE = [*RELAY, "if=/dev/zero", f"count={4 * MEBIBYTES}"]
SINK = [*RELAY, "of=/dev/null"]

# The descriptors of the reading and the writing end.
Link = tuple[int, int]


def _unix() -> Link:
    reader, writer = socket.socketpair()
    return reader.detach(), writer.detach()


def _tcp() -> Link:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        writer = socket.create_connection(listener.getsockname())
        return listener.accept()[0].detach(), writer.detach()


# From a command through its supervisor, the shim, the agent and the node to the client, and on to its reader.
PATH: list[Callable[[], Link]] = [os.pipe, _unix, _unix, _tcp, _tcp, os.pipe]


def _cpu_seconds() -> float:
    """The whole machine's, which includes the kernel's threads and interrupts."""
    user, nice, system, _idle, _wait, hard, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK")


def _transfer(direction: str, commands: Sequence[list[str]], links: Sequence[Link]) -> turns.Sample:
    """Runs a pipeline, with one of `links` between each two commands."""
    inputs = [subprocess.DEVNULL, *(reader for reader, _ in links)]
    outputs = [*(writer for _, writer in links), subprocess.DEVNULL]
    began = time.perf_counter()
    cpu_before = _cpu_seconds()
    processes = [
        subprocess.Popen(command, stdin=stdin, stdout=stdout)
        for command, stdin, stdout in zip(commands, inputs, outputs, strict=True)
    ]
    for link in links:
        for descriptor in link:
            os.close(descriptor)
    for process in processes:
        if process.wait() != 0:
            raise subprocess.CalledProcessError(process.returncode, process.args)
    gibibytes = MEBIBYTES / 1024
    return {
        f"{direction}: CPU seconds for a GiB": (_cpu_seconds() - cpu_before) / gibibytes,
        f"{direction}: seconds for a GiB": (time.perf_counter() - began) / gibibytes,
    }


def _through_relays() -> turns.Sample:
    commands = [SOURCE, *[RELAY] * (len(PATH) - 1), SINK]
    return {
        **_transfer("Output", commands, [link() for link in PATH]),
        **_transfer("Input", commands, [link() for link in reversed(PATH)]),
    }


def _through_cluster(cluster: dev.Dev) -> turns.Sample:
    return {
        **_transfer("Output", [cluster.command("exec", "box", "--", *SOURCE), SINK], [os.pipe()]),
        **_transfer("Input", [SOURCE, cluster.command("exec", "-i", "box", "--", *SINK)], [os.pipe()]),
    }


def _measure(clusters: list[dev.Dev]) -> None:
    for cluster in clusters:
        cluster.cli("create", "box", f"--image={dev.IMAGE}", "--mode=strong", "--grace=0s", "--", ":pause")
    sides = {cluster.name: partial(_through_cluster, cluster) for cluster in clusters}
    turns.compare({**sides, "Five plain relays": _through_relays})


if __name__ == "__main__":
    sys.exit(dev.main("streams", ["--agents=1"], _measure))
