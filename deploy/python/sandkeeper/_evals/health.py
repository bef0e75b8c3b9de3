"""Docker's health checks. A check has the format of an image's configuration, with times in nanoseconds."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any

from .cli import Result, SandkeeperError
from .interpolation import NeedsDocker, words

_SECOND = 10**9
_DEFAULTS = {
    "Interval": 30 * _SECOND,
    "Timeout": 30 * _SECOND,
    "StartPeriod": 0,
    "StartInterval": 5 * _SECOND,
    "Retries": 3,
}
_TIMES = {
    "interval": "Interval",
    "timeout": "Timeout",
    "start_period": "StartPeriod",
    "start_interval": "StartInterval",
}
_UNITS = {"us": 10**3, "ms": 10**6, "s": _SECOND, "m": 60 * _SECOND, "h": 3600 * _SECOND}
_TIME = r"(\d+\.?\d*)(us|ms|s|m|h)"
# In seconds, as for the services of Docker.
_MAX_WAIT = 1800


class Unhealthy(SandkeeperError):
    """The container runs, but its check has failed as often as it may."""


def from_compose(section: dict[str, Any]) -> dict[str, Any]:
    """Translate a service's `healthcheck`."""
    check: dict[str, Any] = {}
    for key, value in section.items():
        if key == "test":
            check["Test"] = words(["CMD-SHELL", value] if isinstance(value, str) else value)
        elif key == "retries":
            check["Retries"] = int(value)
        elif key in _TIMES and re.fullmatch(f"({_TIME})+", value):
            parts = re.findall(_TIME, value)
            check[_TIMES[key]] = int(sum(float(number) * _UNITS[unit] for number, unit in parts))
        elif key != "disable" or not isinstance(value, bool):
            raise NeedsDocker(f"only Compose can read healthcheck.{key}")
    if check.get("Test", ["NONE"])[:1] not in (["CMD"], ["CMD-SHELL"], ["NONE"]):
        raise NeedsDocker("only Compose can read healthcheck.test")
    return {"Test": ["NONE"]} if section.get("disable") else check


async def wait(
    checks: list[dict[str, Any]], shell: list[str], run: Callable[[list[str]], Awaitable[Result]]
) -> None:
    """Probe on Docker's schedule until the first success. Later checks override fields of earlier ones."""
    check = _DEFAULTS | {key: value for each in checks for key, value in each.items() if value}
    kind, *command = check.get("Test") or ["NONE"]  # type: ignore[misc]
    if kind not in ("CMD", "CMD-SHELL"):
        return
    command = command if kind == "CMD" else [*shell, *command]
    seconds = {key: check[key] / _SECOND for key in _TIMES.values()}
    began = time.monotonic()
    failures = 0
    while (age := time.monotonic() - began) < _MAX_WAIT:
        interval = seconds["StartInterval" if age < seconds["StartPeriod"] else "Interval"]
        await asyncio.sleep(min(interval, _MAX_WAIT - age))
        counts = time.monotonic() - began >= seconds["StartPeriod"]
        try:
            result = await asyncio.wait_for(run(command), min(seconds["Timeout"], _MAX_WAIT))
            if result.code == 0:
                return
            reason = f"exited with {result.code}: {(result.output + result.errors).strip()}"
        except asyncio.TimeoutError:
            reason = "timed out"
        failures += counts
        if failures >= check["Retries"]:
            raise Unhealthy(f"the container is unhealthy, because its health check {reason}")
    raise SandkeeperError(f"the container is not healthy after {_MAX_WAIT} s")
