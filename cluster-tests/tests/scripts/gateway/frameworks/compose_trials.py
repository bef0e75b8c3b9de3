"""Starts trials of a Compose file in turn, as the adapters do, and prints a line of JSON for each."""

import argparse
import asyncio
import json
import time
from pathlib import Path

from sandkeeper._evals import compose, docker_images
from sandkeeper._evals.cache import Cache
from sandkeeper._evals.compose_files import Project
from sandkeeper._evals.sandbox import Sandbox

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("file", type=Path)
parser.add_argument("--trials", type=int, default=1)
parser.add_argument("--load", action="store_true", help="export and load every image")
parser.add_argument("--cgroup", type=Path, action="append", default=[], help="count its CPU time")
parser.add_argument("--in-main", default="true", help="a script for the service main")
parser.add_argument("--in-sandbox", default="true", help="a script for the sandbox")


def cpu_seconds(group):
    if (version_1 := group / "cpuacct.usage").exists():
        return int(version_1.read_text()) / 1e9
    return int((group / "cpu.stat").read_text().split()[1]) / 1e6


async def main(arguments):
    project = Project(arguments.file.resolve().parent, [arguments.file.read_text()], {})
    cache = Cache()
    if arguments.load:
        docker_images._MAX_MOUNTS = 0
    for _ in range(arguments.trials):
        sandbox = Sandbox("test", "trial")
        began = time.monotonic()
        used = sum(map(cpu_seconds, arguments.cgroup))
        try:
            services = await compose.up(sandbox, {}, project, cache)
            report = {
                "seconds": round(time.monotonic() - began, 2),
                "cpu_seconds": round(sum(map(cpu_seconds, arguments.cgroup)) - used, 2),
            }
            result = await services["main"].exec(["sh", "-ec", arguments.in_main])
            report["main"] = result.check("run the service's script").strip()
            result = await sandbox.exec(["sh", "-ec", arguments.in_sandbox], user="0")
            report["sandbox"] = result.check("run the sandbox's script").strip()
        finally:
            await sandbox.terminate()
        print(json.dumps(report), flush=True)


asyncio.run(main(parser.parse_args()))
