"""Runs this program in its own network, mount and PID namespaces, so that nothing outlives it."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

_DIRECTORY = "NETWORK_TEST_DIRECTORY"
_BINARY = "NETWORK_TEST_BINARY"

# `ip netns` keeps its names in /run. The shell stays as PID 1, to reap orphans.
_INIT = 'mount -t tmpfs tmpfs /run && "$@"; exit $?'


def is_isolated() -> bool:
    return _DIRECTORY in os.environ


def directory() -> Path:
    """A scratch directory, which is removed at exit."""
    return Path(os.environ[_DIRECTORY])


def binary() -> str:
    return os.environ[_BINARY]


def missing(*programs: str) -> list[str]:
    """Returns the requirements that this machine does not meet."""
    programs += ("unshare", "ip", "crun", "busybox", "ssh", "ssh-keygen")
    absent = [program for program in programs if not shutil.which(program)]
    if os.geteuid() != 0:
        absent.append("root")
    if not Path("/dev/net/tun").exists():
        absent.append("/dev/net/tun")
    return absent


def rerun(sandkeeper: str) -> int:
    """Runs the current command line in new namespaces, and returns its exit code."""
    # The caller's settings could point a client at another cluster.
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SANDKEEPER_", "E2B_")) and not name.lower().endswith("_proxy")
    }
    unshare = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
    with tempfile.TemporaryDirectory(prefix="sk-net-") as scratch:
        env[_DIRECTORY] = scratch
        env[_BINARY] = os.path.abspath(shutil.which(sandkeeper) or sandkeeper)
        command = [*unshare, "sh", "-c", _INIT, "init", sys.executable, *sys.orig_argv[1:]]
        with subprocess.Popen(command, env=env) as child:
            try:
                return child.wait()
            except KeyboardInterrupt:
                child.wait()  # It has the signal too, and is terminating its containers.
                return 130
