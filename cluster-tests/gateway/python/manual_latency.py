"""Times a create from a warm template plus the first command. The Rust test `gateway::latency` runs this."""

import json
import os
import subprocess
import time
from pathlib import Path

from e2b import Sandbox

WARMUP = 5
SAMPLES = 100


def wait_for_a_full_pool() -> None:
    command = [os.environ["SANDKEEPER_TEST_BINARY"], "template", "get", "warm", "-o", "json"]
    while True:
        pool = json.loads(subprocess.check_output(command))["template"]["pool"]
        assert int(pool["misses"]) == 0
        if pool["ready"] >= pool["target"] > 0:
            return
        time.sleep(0.05)


def test_create_and_run() -> None:
    samples = []
    for _ in range(WARMUP + SAMPLES):
        wait_for_a_full_pool()
        began = time.perf_counter()
        sandbox = Sandbox.create("warm")
        created = time.perf_counter()
        assert sandbox.commands.run("echo ready").stdout == "ready\n"
        samples.append([created - began, time.perf_counter() - created])
        sandbox.kill()
    Path(os.environ["SANDKEEPER_TEST_SAMPLES"]).write_text(json.dumps(samples[WARMUP:]))
