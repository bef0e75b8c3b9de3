"""Starts a Compose project, with Docker only if it needs that."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import replace

from . import cli, compose, container, devices, images, plain
from .cache import Cache
from .compose_files import TEMPLATE_VARIABLE, Project
from .interpolation import NeedsDocker
from .sandbox import Sandbox, Spec
from .service import Service

_logger = logging.getLogger(__name__)


async def up(
    sandbox: Sandbox,
    spec: Spec,
    project: Project,
    name: str,
    cache: Cache,
    is_secret: Callable[[str], bool] = lambda _: False,
    *,
    accept_unhealthy: bool = False,
    is_basic: bool = False,
    only_with_docker: Sequence[str] = (),
    gpus: int = 0,
) -> dict[str, container.Container | Service]:
    """Return the services that keep running.

    `only_with_docker` has further Compose files. The service `main` gets `gpus`, unless it reserves its own.
    """
    refusal = None
    try:
        # A chosen template may confine its sandboxes.
        if TEMPLATE_VARIABLE in os.environ and not is_basic:
            raise NeedsDocker(f"{TEMPLATE_VARIABLE} is set")
        service = plain.read(project, is_secret).with_default_gpus(gpus)
        return {service.name: await _up_plain(sandbox, spec, service, name, cache, accept_unhealthy)}
    except NeedsDocker as error:
        reason = f"{name} needs Docker, because {error}"
    except cli.Refused as error:
        if service.has_devices:
            raise
        # The limits of the API, such as those of variables, do not apply to Docker's containers.
        reason, refusal = str(error), error
    _logger.debug(reason)
    project = replace(project, documents=[*project.documents, *only_with_docker])
    try:
        if gpus:
            raise devices.unavailable_in_docker("main")
        return {**await compose.up(sandbox, spec, project, cache, accept_unhealthy=accept_unhealthy)}
    except cli.SandkeeperError as error:
        if refusal:
            raise type(refusal)(f"{refusal}\nIt does not run with Docker either: {error}") from None
        raise type(error)(f"{error}\n{reason}") from None


async def _up_plain(
    sandbox: Sandbox, spec: Spec, service: plain.Service, name: str, cache: Cache, accept_unhealthy: bool
) -> container.Container:
    try:
        return await container.up(sandbox, spec, service, name, cache, accept_unhealthy)
    except cli.NotStarted as failure:
        if service.build:
            raise
        # The agent may lack a login for the registry. A build gets the user's.
        try:
            await sandbox.discard()
            image = await images.fetch(cache, service.spec["image"])
        except cli.SandkeeperError as error:
            raise cli.NotStarted(f"{failure}\n{error}") from None
    service = replace(service, spec={**service.spec, "image": image, "always-pull": False})
    return await container.up(sandbox, spec, service, name, cache, accept_unhealthy)
