"""Measures saves and resumes of a container that holds random data. See `cargo measure saves --help`."""

import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial

import dev
import turns
from cluster import eventually

MEBIBYTES = int(os.environ.get("MIB", "512"))
SPEC = [f"--image={dev.IMAGE}", f"--memory={MEBIBYTES + 512}MiB", "--grace=0s", "--mode=strong"]
# `dd` fills its buffer, and then blocks on the pipe.
FILL = f"dd if=/dev/urandom bs={MEBIBYTES}M count=1 iflag=fullblock"
HOLDER = FILL + " | { head -c 1 >/tmp/full; exec sleep 86400; }"


def _seconds(operation: Callable[[], object]) -> float:
    began = time.perf_counter()
    operation()
    return time.perf_counter() - began


def _start(cluster: dev.Dev, verb: str, name: str, *flags: str) -> None:
    """Returns when a first command has run."""
    cluster.cli(verb, name, *flags)
    cluster.cli("exec", name, "--", "true")


def _suspend(cluster: dev.Dev) -> None:
    printed = cluster.cli("suspend", "box")
    if "SUSPENDED(saved)" not in printed:
        raise RuntimeError(f"the container was not saved: {printed}")


def _await_upload(cluster: dev.Dev) -> None:
    def is_uploaded() -> bool:
        volumes = json.loads(cluster.cli("volume", "list", "--output=json"))["volumes"]
        return not any(volume.get("pinned") for volume in volumes)

    eventually("the upload", is_uploaded, pause=0.05)


def _agent(cluster: dev.Dev) -> str:
    return str(json.loads(cluster.cli("get", "box", "--output=json"))["sandbox"]["agent_id"])


def _turn(cluster: dev.Dev) -> turns.Sample:
    start = _seconds(partial(_start, cluster, "create", "new", *SPEC, "--", ":pause"))
    cluster.cli("terminate", "new", "--wait")

    resume = partial(_start, cluster, "resume", "box")
    save = _seconds(partial(_suspend, cluster))
    upload = _seconds(partial(_await_upload, cluster))
    nearby = _seconds(resume)

    agent = _agent(cluster)
    _suspend(cluster)
    _await_upload(cluster)
    cluster.cli("agents", "cordon", agent)
    elsewhere = _seconds(resume)
    cluster.cli("agents", "uncordon", agent)
    cluster.cli("exec", "box", "--", "pidof", "dd")
    if _agent(cluster) == agent:
        raise RuntimeError(f"the container has stayed on {agent}")
    return {
        "Seconds to start a new container": start,
        f"Seconds to save {MEBIBYTES} MiB": save,
        "Seconds to upload after the save": upload,
        "Seconds to resume on the same agent": nearby,
        "Seconds to resume on another agent": elsewhere,
    }


def _measure(clusters: list[dev.Dev]) -> None:
    for cluster in clusters:
        cluster.cli("create", "box", *SPEC, "--save-memory", "--", "sh", "-c", HOLDER)
        cluster.cli("exec", "box", "--", "sh", "-c", "until test -s /tmp/full; do sleep 0.1; done")
    turns.compare({cluster.name: partial(_turn, cluster) for cluster in clusters})


if __name__ == "__main__":
    sys.exit(dev.main("saves", ["--agents=2", "--allow-save-memory"], _measure, "criu"))
