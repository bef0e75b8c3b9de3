#!/usr/bin/env python3
"""Measures a secured cluster on a network with delays, rate limits and queues.

Three control nodes, an agent, a gateway and two clients each get a network namespace. No packet leaves
them. All parts together take about 4 minutes. The figures are printed, and never checked.

It needs root, crun, a static BusyBox, iproute2, OpenSSH's client and server, and the Python packages in
cluster-tests/tests/scripts/gateway/requirements.txt.
"""

import argparse
import os
import shutil
import sys

import congestion
import isolation
import round_trips
import uploads
from cluster import GATEWAY, Cluster

PARTS = {
    "agent": round_trips.to_agent,
    "nodes": round_trips.between_nodes,
    "uploads": uploads.compare,
    # This part comes first, because earlier downloads could slow its idle baseline.
    "fairness": congestion.fairness,
    "elections": congestion.elections,
}

EPILOG = """\
parts:
  agent      round trips to the agent, for E2B's commands and files
  nodes      round trips between control nodes, for a preview and an SSH login
  uploads    cp, E2B and SSH on a long link, relative to OpenSSH
  fairness   the slowdown of another user's command while downloads fill the nodes' links
  elections  new Raft terms during such downloads

examples:
  target/python/bin/python cluster-tests/tests/scripts/proxies/bench.py --binary target/release/sandkeeper
  target/python/bin/python cluster-tests/tests/scripts/proxies/bench.py fairness elections
"""


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="what to measure [default: all parts]")
    parser.add_argument(
        "--binary",
        default=os.environ.get("SANDKEEPER_TEST_BINARY", "sandkeeper"),
        help="the program to measure [default: SANDKEEPER_TEST_BINARY, or sandkeeper in PATH]",
    )
    arguments = parser.parse_args()
    parts = list(dict.fromkeys(arguments.parts or PARTS))
    if unknown := [part for part in parts if part not in PARTS]:
        parser.error(f"unknown part {unknown[0]}; choose from {', '.join(PARTS)}")

    if not isolation.is_isolated():
        if not shutil.which(arguments.binary):
            parser.error(f"cannot find the program {arguments.binary}; set --binary")
        if missing := isolation.missing(*(["sshd"] if "uploads" in parts else [])):
            parser.error(f"the benchmark needs {', '.join(missing)}")
        return isolation.rerun(arguments.binary)

    with Cluster.start() as cluster:
        certificate, key = cluster.issue_certificate(GATEWAY)
        cluster.start_gateway(GATEWAY, "--https-cert-file", certificate, "--https-key-file", key)
        for part in parts:
            PARTS[part](cluster, f"https://{cluster.addresses[GATEWAY]}:7603")
    return 0


if __name__ == "__main__":
    sys.exit(main())
