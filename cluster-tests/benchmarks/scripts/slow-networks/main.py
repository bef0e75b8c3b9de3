"""Measures a secured cluster on a network with delays, rate limits and queues.

Three control nodes, an agent, a gateway and two clients each get a network namespace. No packet leaves
them. The figures are printed, and never checked. See `cargo measure slow-networks --help`.
"""

import argparse
import os
import sys

import busy_cpus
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
    "busy-cpus": busy_cpus.pulls,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="cargo measure slow-networks")
    parser.add_argument("parts", nargs="*", metavar="PART")
    arguments = parser.parse_args()
    parts = list(dict.fromkeys(arguments.parts or PARTS))
    if unknown := [part for part in parts if part not in PARTS]:
        parser.error(f"unknown part {unknown[0]}; choose from {', '.join(PARTS)}")

    if not isolation.is_isolated():
        if missing := isolation.missing(*(["sshd"] if "uploads" in parts else [])):
            parser.error(f"the benchmark needs {', '.join(missing)}")
        return isolation.rerun(os.environ["SANDKEEPER_TEST_BINARY"])

    with Cluster.start() as cluster:
        certificate, key = cluster.issue_certificate(GATEWAY)
        cluster.start_gateway(GATEWAY, "--https-cert-file", certificate, "--https-key-file", key)
        for part in parts:
            PARTS[part](cluster, f"https://{cluster.addresses[GATEWAY]}:7603")
    return 0


if __name__ == "__main__":
    sys.exit(main())
