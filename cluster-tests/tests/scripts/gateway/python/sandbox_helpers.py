"""What the tests of commands, variables, logs and metrics have in common."""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from e2b import Sandbox


def cli(*arguments: str) -> str:
    return subprocess.check_output([os.environ["SANDKEEPER_TEST_BINARY"], *arguments], text=True)


def eventually(condition: Callable[[], object], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.05)


def describe(sandbox: Sandbox) -> dict:
    return json.loads(cli("get", "--id", sandbox.sandbox_id, "-o", "json"))["sandbox"]


def is_warm(name: str) -> bool:
    return bool(json.loads(cli("template", "get", name, "-o", "json"))["template"]["pool"]["ready"])


@contextmanager
def template(name: str, script: str, *flags: str) -> Iterator[str]:
    """A template whose main command is a shell script."""
    image = os.environ["SANDKEEPER_TEST_IMAGE"]
    cli("template", "create", name, "--image", image, *flags, "--", "sh", "-c", script)
    try:
        yield name
    finally:
        cli("template", "delete", name)
