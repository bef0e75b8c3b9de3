"""Compares uploads over a long link with OpenSSH's over the same link."""

import os
import shutil
from pathlib import Path

from cluster import AGENT, BOX, GATEWAY, Cluster, eventually, run
from network import CLIENT
from report import Operation, heading, row, seconds

RTT_MS = 100
MIB = 32


def compare(cluster: Cluster, url: str) -> None:
    _start_sshd(cluster)
    box = cluster.e2b(url)
    data = os.urandom(MIB << 20)
    source = Path(cluster.path("upload"))
    source.write_bytes(data)
    openssh = cluster.ssh(AGENT, f"cat >{cluster.path('uploaded')}", port=22)
    uploads: dict[str, Operation] = {
        "cp": lambda: cluster.cli("cp", str(source), f"{BOX}:/tmp/upload"),
        "E2B write": lambda: box.files.write("/tmp/upload", data),
        "SSH": lambda: run(cluster.ssh(GATEWAY, "cat >/tmp/upload"), data),
    }
    for machine in (CLIENT, AGENT):
        heading(
            f"Speed of an upload of {MIB} MiB relative to OpenSSH, at {RTT_MS} ms on the {machine}'s link"
        )
        with cluster.network.shaped(RTT_MS, [machine]):
            baseline = seconds(lambda: run(openssh, data))
            row("OpenSSH", "1.00", f"{MIB / baseline:.1f} MiB/s")
            for name, upload in uploads.items():
                took = seconds(upload)
                row(name, f"{baseline / took:.2f}", f"{MIB / took:.1f} MiB/s")
    box.kill()


def _start_sshd(cluster: Cluster) -> None:
    """Starts OpenSSH's server on the agent's machine."""
    Path("/run/sshd").mkdir()
    config = Path(cluster.path("sshd_config"))
    config.write_text(
        f"HostKey {cluster.path('host_key')}\n"
        f"AuthorizedKeysFile {cluster.path('user_key.pub')}\n"
        "StrictModes no\n"
        # The startup files in root's home directory would slow the baseline down.
        f"SetEnv HOME={cluster.directory}\n"
    )
    cluster.spawn(AGENT, [shutil.which("sshd") or "sshd", "-D", "-e", "-f", str(config)])
    eventually("sshd", lambda: run(cluster.ssh(AGENT, "echo ready", port=22)))
