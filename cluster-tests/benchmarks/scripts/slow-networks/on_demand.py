"""Measures first starts of large images on an agent behind a slow link, on demand and unpacked whole.

The figures are printed, and never checked. See `cargo measure images-on-demand --help`.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import httpx

import isolation
from cluster import NODES, Cluster, eventually, run
from report import heading, row, seconds
from router import Limit

FAR = "far"
REGISTRY = "127.0.0.1:5000"
LINK = Limit(mbit=100, queue_ms=50)
RTT_MS = 20
MIB = 1 << 20
IMAGES = int(os.environ.get("IMAGES", "50"))
ROUNDS = int(os.environ.get("ROUNDS", "3"))
FIXTURE = Path(__file__).parents[3] / "fixtures/debian/task-images.sh"

PYTHON = "python3 -c 'import argparse, asyncio, json, logging, re, subprocess'"
DJANGO = "cd /testbed && python3 -m pytest -q test_site.py"
GIT = "git -C /testbed/repository log --oneline"
EVERYTHING = "find /usr -type f -exec cat {} + | wc -c"


def image(tag: object) -> str:
    return f"{REGISTRY}/task:{tag}"


class Agent:
    """An agent on the far machine, with an empty disk and a pool of its own."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = f"far-{uuid.uuid4().hex[:8]}"
        self.directory = cluster.directory / self.name

    @classmethod
    @contextmanager
    def start(cls, cluster: Cluster, program: Sequence[str]) -> Iterator["Agent"]:
        agent = cls(cluster)
        tls_dir = cluster.path(f"pki/{agent.name}")
        run(
            [isolation.binary(), "tls", "issue", cluster.path("pki"), f"agent/{agent.name}", "--out", tls_dir]
        )
        servers = ",".join(f"{cluster.addresses[node]}:7600" for node in NODES)
        flags = [f"--agent-id={agent.name}", f"--pool={agent.name}", f"--servers={servers}", "--runtime=oci"]
        flags += [f"--data-dir={agent.directory}", f"--tls-dir={tls_dir}", "--store-access=relay"]
        process = cluster.spawn(FAR, [*program, *flags])
        try:
            eventually("the agent", lambda: "READY" in cluster.cli("agents", "get", agent.name))
            yield agent
        finally:
            process.terminate()
            process.wait()
            # Fifty images have half a million files.
            subprocess.run(["rm", "-rf", "--one-file-system", agent.directory], check=True, timeout=900)

    def flags(self, tag: object) -> list[str]:
        return [f"--image={image(tag)}", f"--pool={self.name}", "--memory=1GiB", "--cpu=2"]

    def time(self, tag: object, script: str, namespace: str = "default") -> float:
        flags = [*self.flags(tag), f"--namespace={namespace}"]
        command = self.cluster.command("run", *flags, "--", "sh", "-ec", script)
        return seconds(lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=900))

    def fetch_all(self, tag: object) -> None:
        def is_complete() -> bool:
            stats = json.loads(self.cluster.cli("stats", "task", "-o", "json"))["stats"].get("image") or {}
            return bool(stats.get("present_bytes") == stats.get("total_bytes"))

        self.cluster.cli("create", "task", "--mode=strong", "--deadline=2m", *self.flags(tag), "--", ":pause")
        eventually("the rest of the image", is_complete, timeout=300)
        self.cluster.cli("terminate", "task", "--wait")

    def disk_mib(self) -> float:
        return int(run(["du", "-sxB1", str(self.directory / "images")]).split()[0]) / MIB


def pull(cluster: Cluster, layout: str) -> None:
    settings = cluster.directory / "registry.yml"
    storage = {"filesystem": {"rootdirectory": cluster.path("registry")}}
    settings.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}))
    cluster.spawn("client", ["docker-registry", "serve", str(settings)])
    tags = [*range(1, IMAGES + 1), "git"]
    eventually("the registry", lambda: httpx.get(f"http://{REGISTRY}/v2/").is_success)
    for tag in tags:
        run(["skopeo", "copy", "--dest-tls-verify=false", f"oci:{layout}:{tag}", f"docker://{image(tag)}"])
    command = cluster.command("image", "pull", "--wait", *map(image, tags))
    took = seconds(lambda: subprocess.run(command, check=True, stdout=subprocess.DEVNULL))
    size = int(json.loads(cluster.cli("image", "get", image(1), "-o", "json"))["image"]["size_bytes"])
    heading(f"{len(tags)} images")
    row("pull and index", f"{took:.0f} s")
    row("download of one", f"{size / MIB:.0f} MiB", f"{size * 8 / LINK.mbit / 1e6:.1f} s at the link's rate")


def first_starts(cluster: Cluster, on_demand: Sequence[str], whole: Sequence[str]) -> None:
    def first_start(program: Sequence[str], tag: object, script: str, namespace: str = "default") -> float:
        with (
            Agent.start(cluster, program) as agent,
            cluster.network.shaped(RTT_MS, [FAR], limits={FAR: LINK}),
        ):
            return agent.time(tag, script, namespace)

    def compare(name: str, times: list[float], reference: float) -> None:
        median = statistics.median(times)
        row(
            name,
            f"{median:.1f} s",
            f"{min(times):.1f} to {max(times):.1f}; {median / reference:.2f} of whole",
        )

    for number in (1, 2):
        cluster.cli("image", "share", image(number))
    for name, script in {"Python": PYTHON, "Django test": DJANGO}.items():
        heading(f"{name}, on an empty agent")
        reference = first_start(whole, 1, script)
        row("whole", f"{reference:.1f} s")
        # Each namespace has its own hints.
        namespaces = [f"round-{uuid.uuid4().hex[:8]}" for _ in range(ROUNDS)]
        for label, number in [("first in the cluster", 1), ("another image, afterwards", 2)]:
            compare(label, [first_start(on_demand, number, script, own) for own in namespaces], reference)
    for name, tag, script in [("A large Git pack", "git", GIT), ("Reading everything", "1", EVERYTHING)]:
        heading(f"{name}, on an empty agent")
        reference = first_start(whole, tag, script)
        row("whole", f"{reference:.1f} s")
        compare("on demand", [first_start(on_demand, tag, script)], reference)


def with_everything_present(cluster: Cluster, name: str, program: Sequence[str], images: int) -> None:
    heading(f"With all files present: {name}")
    with Agent.start(cluster, program) as agent:
        agent.fetch_all(1)
        first = agent.disk_mib()
        row("disk, first image", f"{first:.0f} MiB")
        for label, script in {"start": "true", "Django test": DJANGO}.items():
            times = [agent.time(1, script) for _ in range(3 * ROUNDS)]
            row(label, f"{statistics.median(times):.2f} s", f"{min(times):.2f} to {max(times):.2f}")
        for tag in range(2, images + 1):
            agent.fetch_all(tag)
        row(
            "disk, each further image",
            f"{(agent.disk_mib() - first) / (images - 1):.0f} MiB",
            f"{images} images",
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="cargo measure images-on-demand")
    parser.add_argument("old_binary", nargs="?", type=os.path.abspath)
    old_binary = parser.parse_args().old_binary
    if not isolation.is_isolated():
        if missing := isolation.missing("umoci", "skopeo", "docker-registry", "debootstrap"):
            parser.error(f"the benchmark needs {', '.join(missing)}")
        cache = os.environ.get("SANDKEEPER_TEST_IMAGE_CACHE", FIXTURE.parents[3] / "target/image-cache")
        os.environ["LAYOUT"] = subprocess.check_output([FIXTURE, cache, str(IMAGES)], text=True).strip()
        return isolation.rerun(os.environ["SANDKEEPER_TEST_BINARY"])

    os.environ["SANDKEEPER_INDEX_AGENTS"] = "*"
    os.environ["DOCKER_CONFIG"] = str(isolation.directory())
    on_demand = [isolation.binary(), "agent"]
    whole = [old_binary, "agent"] if old_binary else [*on_demand, "--image-loading=whole"]
    with Cluster.start(FAR) as cluster:
        pull(cluster, os.environ["LAYOUT"])
        first_starts(cluster, on_demand, whole)
        with_everything_present(cluster, "whole", whole, min(IMAGES, 5))
        with_everything_present(cluster, "on demand", on_demand, IMAGES)
    return 0


if __name__ == "__main__":
    sys.exit(main())
