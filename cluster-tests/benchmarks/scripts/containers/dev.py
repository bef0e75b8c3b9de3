"""One `sandkeeper dev` with containers for each binary, all in namespaces of their own."""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import image
import isolation
from cluster import eventually, run

IMAGE = "busybox"


class Dev:
    """A cluster with one control node."""

    def __init__(self, name: str, binary: str, number: int) -> None:
        self.name = name
        self._binary = binary
        self._port = 7600 + 100 * number
        self._directory = isolation.directory() / f"cluster-{number}"

    def command(self, *arguments: str) -> list[str]:
        return [self._binary, "--servers", f"127.0.0.1:{self._port}", *arguments]

    def cli(self, *arguments: str) -> str:
        return run(self.command(*arguments))

    @contextmanager
    def running(self, archive: str, flags: Sequence[str]) -> Iterator["Dev"]:
        log = self._directory.with_suffix(".log")
        settings = {
            "nodes": 1,
            "runtime": "oci",
            "base-port": self._port,
            "data-dir": self._directory,
        }
        command = [self._binary, "dev", *(f"--{name}={value}" for name, value in settings.items()), *flags]
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            eventually(self.name, lambda: process.poll() is not None or "Ready in" in log.read_text())
            self.cli("image", "import", archive, f"--name={IMAGE}")
            yield self
        except Exception:
            print(log.read_text(), file=sys.stderr)
            raise
        finally:
            process.terminate()
            process.wait()


def main(name: str, flags: Sequence[str], measure: Callable[[list[Dev]], None], *programs: str) -> int:
    """Runs `measure` with the cluster of the measured binary, followed by those of the other binaries."""
    parser = argparse.ArgumentParser(prog=f"cargo measure {name}")
    parser.add_argument("others", nargs="*", metavar="OTHER_BINARY", type=Path)
    others = parser.parse_args().others
    if absent := [str(other) for other in others if not other.is_file()]:
        parser.error(f"no such binary: {', '.join(absent)}")
    if not isolation.is_isolated():
        if missing := isolation.missing(*programs):
            parser.error(f"the benchmark needs {', '.join(missing)}")
        return isolation.rerun(os.environ["SANDKEEPER_TEST_BINARY"])

    run(["ip", "link", "set", "lo", "up"])
    archive = image.build(isolation.directory() / "image")
    binaries = {"Sandkeeper": isolation.binary()} | {str(other): str(other.resolve()) for other in others}
    with ExitStack() as stack:
        clusters = [Dev(label, binary, number) for number, (label, binary) in enumerate(binaries.items())]
        measure([stack.enter_context(cluster.running(archive, flags)) for cluster in clusters])
    return 0
