"""Times a create plus the first command or cell. The Rust tests in `gateway::latency` run this."""

import json
import os
import subprocess
import time
from pathlib import Path

from e2b import Sandbox
from e2b_code_interpreter import Sandbox as Interpreter

WARMUP = 5
SAMPLES = 100
CELL_SAMPLES = 7
# Shared pages count in full, so the figure does not depend on other sandboxes.
RESIDENT_KIB = "cat /proc/[0-9]*/status | awk '/^VmRSS/ { sum += $2 } END { print sum }'"


def wait_for_a_full_pool(template: str) -> dict:
    command = [os.environ["SANDKEEPER_TEST_BINARY"], "template", "get", template, "-o", "json"]
    while True:
        pool = json.loads(subprocess.check_output(command))["template"]["pool"]
        if pool["ready"] >= pool["target"] > 0:
            return pool
        time.sleep(0.05)


def test_create_and_run() -> None:
    samples = []
    for _ in range(WARMUP + SAMPLES):
        assert int(wait_for_a_full_pool("warm")["misses"]) == 0
        began = time.perf_counter()
        sandbox = Sandbox.create("warm")
        created = time.perf_counter()
        assert sandbox.commands.run("echo ready").stdout == "ready\n"
        samples.append([created - began, time.perf_counter() - created])
        sandbox.kill()
    Path(os.environ["SANDKEEPER_TEST_SAMPLES"]).write_text(json.dumps(samples[WARMUP:]))


def test_first_cell() -> None:
    samples = []
    for _ in range(CELL_SAMPLES):
        if int(os.environ["SANDKEEPER_TEST_POOL_SIZE"]):
            wait_for_a_full_pool("code-interpreter-v1")
        began = time.perf_counter()
        with Interpreter.create() as sandbox:
            assert sandbox.run_code("6 * 7").text == "42"
            samples.append([time.perf_counter() - began, int(sandbox.commands.run(RESIDENT_KIB).stdout)])
    Path(os.environ["SANDKEEPER_TEST_SAMPLES"]).write_text(json.dumps(samples))
