"""Times `Sandbox.create()` plus a first cell, and measures the sandbox's memory.

Usage: time_first_cell.py ROUNDS TEMPLATE...

The templates take turns, in the cluster that the E2B_ variables and SANDKEEPER_SERVERS name.
`sandkeeper` must be on PATH.
"""

import json
import os
import statistics
import subprocess
import sys
import time

from e2b_code_interpreter import Sandbox

POOL_DEADLINE = 120
# Shared pages count in full, so the figure does not depend on other sandboxes.
RESIDENT_KIB = "cat /proc/[0-9]*/status | awk '/^VmRSS/ { sum += $2 } END { print sum }'"


def wait_for_full_pools(templates: list[str]) -> None:
    deadline = time.monotonic() + POOL_DEADLINE
    for template in templates:
        while True:
            shown = subprocess.check_output(["sandkeeper", "template", "get", template, "-o", "json"])
            pool = json.loads(shown)["template"]["pool"]
            if pool["ready"] >= pool["target"]:
                break
            if time.monotonic() > deadline:
                sys.exit(f"the pool of {template} is not full after {POOL_DEADLINE} s")
            time.sleep(0.1)


def sample(template: str) -> tuple[float, float]:
    """Returns milliseconds and MiB."""
    began = time.perf_counter()
    with Sandbox.create(template) as sandbox:
        assert sandbox.run_code("6 * 7").text == "42"
        took = time.perf_counter() - began
        return took * 1000, int(sandbox.commands.run(RESIDENT_KIB).stdout) / 1024


def main() -> None:
    if len(sys.argv) < 3 or not os.environ.get("E2B_API_URL") or not os.environ.get("E2B_SANDBOX_URL"):
        sys.exit(__doc__)
    rounds, templates = int(sys.argv[1]), sys.argv[2:]
    samples: dict[str, list[tuple[float, float]]] = {template: [] for template in templates}
    for _ in range(rounds):
        for template in templates:
            wait_for_full_pools(templates)
            samples[template].append(sample(template))
    for template, taken in samples.items():
        times, memory = zip(*taken, strict=True)
        print(f"{template}: median {statistics.median(times):.0f} ms, slowest {max(times):.0f} ms, ", end="")
        print(f"{statistics.median(memory):.0f} MiB")


if __name__ == "__main__":
    main()
