"""Translates the device reservations of a Compose service into the flags `gpus` and `device`."""

from __future__ import annotations

from collections import Counter
from typing import Any

from .cli import SandkeeperError
from .sandbox import Spec

_GPU = "gpu"
# These select parts of NVIDIA's driver, all of which a CDI file provides.
_GPU_CAPABILITIES = {_GPU, "nvidia", "compat32", "compute", "display", "graphics", "utility", "video"}


def reservations(service: dict[str, Any]) -> list[dict[str, Any]]:
    """The entries of `deploy.resources.reservations.devices`, and those of `gpus` in the same form."""
    reserved = service.get("deploy", {}).get("resources", {}).get("reservations", {}).get("devices") or []
    gpus = service.get("gpus") or []
    entries = gpus if isinstance(gpus, list) else [{"count": gpus}]
    return [
        *reserved,
        *({**one, "capabilities": [_GPU, *(one.get("capabilities") or [])]} for one in entries),
    ]


def flags(name: str, service: dict[str, Any]) -> Spec:
    """Raise SandkeeperError for a reservation that the cluster cannot honour."""
    counts: Counter[str] = Counter()
    for entry in reservations(service):
        if entry.get("device_ids"):
            raise _error(name, "the cluster chooses the devices; replace `device_ids` with a `count`")
        if entry.get("options"):
            raise _error(name, "CDI has no driver options; remove `options`")
        counts[_kind(name, entry)] += _count(name, entry)
    gpus = counts.pop(_GPU, 0)
    spec = {"gpus": gpus, "device": [f"{kind}={count}" for kind, count in counts.items() if count]}
    return {key: value for key, value in spec.items() if value}


def unavailable_in_docker(name: str) -> SandkeeperError:
    return _error(name, "Docker in a sandbox cannot pass them on; make the project one plain service")


def _kind(name: str, entry: dict[str, Any]) -> str:
    driver = entry.get("driver") or "nvidia"
    if driver not in ("nvidia", "cdi"):
        raise _error(name, f"the driver {driver} is not supported; use nvidia or cdi")
    capabilities = {capability.removeprefix("nvidia-") for capability in entry.get("capabilities") or []}
    if capabilities and capabilities <= _GPU_CAPABILITIES:
        return _GPU
    # Compose itself names a kind only as part of a device's ID, so a capability stands in for it.
    kinds = [str(capability) for capability in capabilities - {_GPU}]
    if driver == "cdi" and len(kinds) == 1 and "/" in kinds[0]:
        return kinds[0]
    raise _error(
        name, "`capabilities` must be [gpu], or with the driver cdi a kind such as [example.com/fpga]"
    )


def _count(name: str, entry: dict[str, Any]) -> int:
    # For Compose, a missing count means all devices.
    count = str(entry.get("count", "all"))
    if not count.isdecimal():
        raise _error(name, "a sandbox cannot ask for all devices of an agent; set `count` to a number")
    return int(count)


def _error(name: str, problem: str) -> SandkeeperError:
    return SandkeeperError(f"cannot give devices to the service {name}: {problem}")
