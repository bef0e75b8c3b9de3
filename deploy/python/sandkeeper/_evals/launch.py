"""Starts a Compose project, with Docker only if it needs that."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from . import cli, compose, container, plain
from .cache import Cache
from .compose_files import Project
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
    only_with_docker: Sequence[str] = (),
) -> dict[str, container.Container | Service]:
    """Return the services that keep running. `only_with_docker` has further Compose files."""
    try:
        service = plain.read(project, is_secret)
        return {service.name: await container.up(sandbox, spec, service, name, cache, accept_unhealthy)}
    except NeedsDocker as error:
        reason = f"{name} needs Docker, because {error}"
    except cli.NoSecretsKey:
        reason = f"{name} needs Docker, because the cluster has no key for its secret variables"
    _logger.debug(reason)
    project = replace(project, documents=[*project.documents, *only_with_docker])
    try:
        return {**await compose.up(sandbox, spec, project, cache, accept_unhealthy=accept_unhealthy)}
    except cli.SandkeeperError as error:
        raise type(error)(f"{error}\n{reason}") from None
