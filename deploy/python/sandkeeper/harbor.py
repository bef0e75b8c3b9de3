"""Harbor's environment for Sandkeeper: `harbor run --env sandkeeper.harbor:Environment`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import posixpath
import shlex
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatch
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

from harbor.environments import definition, docker
from harbor.environments.base import BaseEnvironment, ExecResult
from harbor.environments.capabilities import EnvironmentCapabilities, EnvironmentResourceCapabilities
from harbor.environments.compose_service_ops import ComposeServiceOpsMixin
from harbor.environments.dind_compose import DinDComposeOps
from harbor.environments.docker.compose_env import ComposeInfraEnvVars, legacy_log_mount_env_vars
from harbor.environments.options import EnvironmentOptions
from harbor.environments.tar_transfer import extract_dir
from harbor.models.task.config import NetworkMode, NetworkPolicy
from harbor.utils.env import is_env_template, is_sensitive_env_key
from harbor.utils.path_filter import filter_paths_by_patterns

from ._evals import cli, compose, container, launch, plain
from ._evals.cache import Cache
from ._evals.compose_files import Project
from ._evals.paths import in_sandbox
from ._evals.sandbox import Sandbox, Spec, slug
from ._evals.service import Service

__all__ = ["Environment", "Options"]

# By the hash of the environment's files.
_caches: defaultdict[str, Cache] = defaultdict(Cache)


class Options(EnvironmentOptions):
    """The values of `--ek`."""

    limit_storage: bool = False
    """Give the sandbox a disk of the task's `storage_mb`."""


class Environment(ComposeServiceOpsMixin, BaseEnvironment):
    """One sandbox for each trial. It runs the task's image, or Docker if its Compose files need that."""

    options_model = Options
    options: Options
    # The running services, by name.
    _containers: Mapping[str, container.Container | Service] = {}

    @staticmethod
    def type() -> str:
        return "sandkeeper"

    @classmethod
    def preflight(cls, kwargs: dict[str, Any] | None = None) -> None:
        super().preflight(kwargs)
        if (result := cli.run_blocking("whoami", deadline="--deadline=10s")).code != 0:
            raise SystemExit(f"cannot use the Sandkeeper cluster: {result.errors}")

    @classmethod
    def resource_capabilities(cls) -> EnvironmentResourceCapabilities:
        return EnvironmentResourceCapabilities(
            cpu_limit=True, cpu_request=True, memory_limit=True, memory_request=True, fractional_cpus=True
        )

    @property
    def capabilities(self) -> EnvironmentCapabilities:
        return EnvironmentCapabilities(
            gpus=True,
            disable_internet=True,
            network_allowlist=True,
            network_allowlist_hostnames=True,
            network_allowlist_wildcard_hostnames=True,
            network_allowlist_ipv4_addresses=True,
            network_allowlist_ipv4_cidrs=True,
            dynamic_network_policy=True,
            docker_compose=True,
        )

    def _validate_definition(self) -> None:
        if self._host_mounts:
            raise ValueError("a Sandkeeper sandbox cannot mount this machine's files; remove --mounts")
        definition.require_agent_environment_definition(
            self.environment_dir,
            docker_image=self.task_env_config.docker_image,
            extra_docker_compose_paths=self.extra_docker_compose_paths,
        )

    @cached_property
    def _compose_files(self) -> list[Path]:
        own = self.environment_dir / definition.COMPOSE_FILE_NAME
        return [*([own] if own.exists() else []), *self.extra_docker_compose_paths]

    @property
    def _uses_compose(self) -> bool:
        return bool(self._compose_files)

    @cached_property
    def _sandbox(self) -> Sandbox:
        return Sandbox("harbor", self.session_id)

    @property
    def _files(self) -> _Files | _Services:
        """What copies to and from the main container."""
        return _Services(self) if isinstance(self._containers.get("main"), Service) else _Files(self._sandbox)

    async def start(self, force_build: bool) -> None:
        image = self.task_env_config.docker_image
        if not definition.should_use_prebuilt_docker_image(
            self.environment_dir, docker_image=image, force_build=force_build
        ):
            image = None
        cache = _caches[await asyncio.to_thread(lambda: self.environment_id)]
        spec = _egress(self.network_policy)
        if self.options.limit_storage and self._effective_storage_mb:
            spec["disk"] = f"{self._effective_storage_mb}MiB"
        gpus = self._effective_gpus
        if gpus and (types := self.task_env_config.gpu_types):
            self.logger.warning(
                f"Sandkeeper cannot select a GPU type, and ignores gpu_types={types}. "
                'To choose the agents, set "pool" in SANDKEEPER_EVAL_SANDBOX.'
            )

        try:
            name = self.environment_name
            if self._uses_compose:
                project = self._project(image)
                mounts = _main_service(volumes=[f"{path}:{path}" for path in self._mount_targets()])
                self._containers = await launch.up(
                    self._sandbox,
                    spec,
                    project,
                    name,
                    cache,
                    self._is_secret,
                    only_with_docker=[mounts],
                    gpus=gpus,
                )
            else:
                service = self._service(image).with_default_gpus(gpus)
                self._containers = {"main": await container.up(self._sandbox, spec, service, name, cache)}
        except asyncio.CancelledError:
            self.logger.warning(
                "The start was cancelled. Waiting for capacity counts towards the build timeout, "
                "which --environment-build-timeout-multiplier raises."
            )
            await self._sandbox.terminate()
            raise
        if (workdir := self.task_env_config.workdir) and not self._uses_compose:
            await self._exec("main", f"mkdir -p {shlex.quote(workdir)}", "/", None, None, 0)
        await self._upload_environment_dir_after_start()
        await self.ensure_dirs(self._mount_targets(writable_only=True))

    def _is_secret(self, key: str) -> bool:
        """Whether a variable of a Compose task may have a credential, or comes from outside the task."""
        is_inherited = is_env_template(self.task_env_config.env.get(key, ""))
        return bool(is_inherited or is_sensitive_env_key(key) or key in self._persistent_env)

    def _service(self, image: str | None) -> plain.Service:
        """What Harbor's own Compose files describe."""
        source: dict[str, object] = {"image": image} if image else {"build": {}}
        service = {
            **source,
            "command": ["sh", "-c", "sleep infinity"],
            "environment": self._startup_env(),
            "cpus": self._effective_cpus,
            "mem_limit": self._effective_memory_mb and f"{self._effective_memory_mb}M",
        }
        return plain.describe("main", service, self.environment_dir.resolve(), is_sensitive_env_key, {})

    def _project(self, image: str | None) -> Project:
        """The files and variables of Harbor's Docker environment, with the sandbox as the host."""
        directory, env = self.environment_dir.resolve(), self._startup_env()
        memory = f"{self._effective_memory_mb}M" if self._effective_memory_mb else None
        mounts = [docker.self_bind_mount(mount) for mount in self._mounts]
        documents = [
            _main_service(cpus=self._effective_cpus, mem_limit=memory),
            (docker.COMPOSE_PREBUILT_PATH if image else docker.COMPOSE_BUILD_PATH).read_text("utf-8"),
            *(file.read_text("utf-8") for file in self._compose_files),
            _main_service(environment=env),
        ]
        own = ComposeInfraEnvVars(
            main_image_name=slug(self.environment_name),
            context_dir=in_sandbox(directory),
            prebuilt_image_name=image,
            cpus=self._effective_cpus,
            memory=memory,
        )
        variables = env | own.to_env_dict() | legacy_log_mount_env_vars(mounts, host_value="target")
        return Project(directory, documents, variables)

    async def stop(self, delete: bool) -> None:
        await (self._sandbox.terminate() if delete else self._sandbox.keep())

    async def _apply_network_policy(self, network_policy: NetworkPolicy) -> None:
        main = self._containers.get("main")
        if not (isinstance(main, container.Container) and main.is_isolated):
            await self._sandbox.update(_egress(network_policy) or {"unset-egress": "allow"})

    async def exec(
        self,
        command: str,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
    ) -> ExecResult:
        cwd = cwd or self.task_env_config.workdir
        return await self._exec(
            "main", command, cwd, self._merge_env(env), timeout_sec, self._resolve_user(user)
        )

    async def _exec(
        self,
        service: str,
        command: str,
        cwd: str | None,
        env: dict[str, str] | None,
        timeout: int | None,
        user: str | int | None,
    ) -> ExecResult:
        """Run a command as Harbor's Docker environment does, which merges the output and kills nothing."""
        if service not in self._containers:
            return ExecResult(stdout=f'service "{service}" is not running\n', return_code=1)
        execution = self._containers[service].exec(
            ["bash" if service == "main" else "sh", "-c", command],
            cwd=cwd,
            env=env,
            user=None if user is None else str(user),
            merge_output=True,
        )
        if not (result := await self._sandbox.watch(execution, timeout)):
            raise _timed_out(timeout)
        return ExecResult(stdout=result.output or None, return_code=result.code)

    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        target_path += Path(source_path).name if target_path.endswith("/") else ""
        await self._files.upload_file(source_path, target_path)

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        await self._files.upload_dir(source_dir, target_dir)

    async def download_file(self, source_path: str, target_path: Path | str) -> None:
        await self._files.download_file(source_path, target_path)

    async def download_dir(self, source_dir: str, target_dir: Path | str) -> None:
        await self._files.download_dir(source_dir, target_dir)

    def _is_log(self, path: str) -> bool:
        """Whether Docker would mount the path from this machine, so that it outlasts the container."""
        return any(PurePosixPath(path).is_relative_to(target) for target in self._mount_targets())

    async def is_dir(self, path: str, user: str | int | None = None) -> bool:
        if self._is_log(path) and isinstance(self._files, _Services):
            return (await self._sandbox.exec(["test", "-d", path], user="0")).code == 0
        return bool(await super().is_dir(path, user))

    async def download_dir_filtered(
        self,
        *,
        source_dir: str,
        target_dir: Path | str,
        include: Sequence[str] | None = None,
        exclude: Sequence[str] | None = None,
        protect: Sequence[str] | None = None,
    ) -> None:
        def is_wanted(name: str) -> bool:
            return name in (protect or ()) or bool(
                filter_paths_by_patterns([name], include=include, exclude=exclude)
            )

        try:
            await super().download_dir_filtered(
                source_dir=source_dir,
                target_dir=target_dir,
                include=include,
                exclude=exclude,
                protect=protect,
            )
        except (RuntimeError, cli.SandkeeperError):
            if not self._is_log(source_dir):
                raise
            await self._download_selected(source_dir, Path(target_dir), is_wanted)

    async def download_dir_with_exclusions(
        self, *, source_dir: str, target_dir: Path | str, exclude: list[str]
    ) -> None:
        def is_wanted(name: str) -> bool:
            """As with `tar --exclude`, a pattern may match any run of a path's parts."""
            parts = [".", *name.split("/")]
            runs = ["/".join(parts[i:j]) for j in range(2, len(parts) + 1) for i in range(j)]
            return not any(fnmatch(run, pattern) for run in runs for pattern in exclude)

        try:
            await super().download_dir_with_exclusions(
                source_dir=source_dir, target_dir=target_dir, exclude=exclude
            )
        except (RuntimeError, cli.SandkeeperError):
            if not self._is_log(source_dir):
                raise
            await self._download_selected(source_dir, Path(target_dir), is_wanted)

    async def _download_selected(self, source: str, target: Path, is_wanted: Callable[[str], bool]) -> None:
        """Harbor selects files with commands, which need a running container. This selects them here."""
        with tempfile.TemporaryDirectory() as staged:
            await self.download_dir(source, staged)
            await asyncio.to_thread(_move_selected, Path(staged), target, is_wanted)

    def _compose_service_transport(self, service: str | None) -> _Services:
        if not isinstance(files := self._files, _Services):
            raise self._compose_unsupported(service)
        return files


class _Files:
    """Harbor's operations on the files of the sandbox itself."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox

    async def upload_file(self, source: Path | str, target: str) -> None:
        await self._sandbox.upload(Path(source), target)

    upload_dir = upload_file

    async def download_file(self, source: str, target: Path | str) -> None:
        Path(target).parent.mkdir(parents=True, exist_ok=True)
        # A failed download must leave no file.
        with tempfile.TemporaryDirectory(dir=Path(target).parent) as directory:
            partial = Path(directory, "partial")
            try:
                with partial.open("wb") as content:
                    await self._sandbox.read_file(source, content)
            except cli.SandkeeperError as error:
                partial.unlink()
                with contextlib.suppress(cli.SandkeeperError):
                    await self._sandbox.copy_file(source, partial)
                if partial.is_symlink() or not partial.is_file():
                    raise error
            partial.replace(target)

    async def download_dir(self, source: str, target: Path | str) -> None:
        with tempfile.TemporaryFile() as archive:
            await self._sandbox.read_directory(source, archive)
            archive.seek(0)
            # This drops links that lead out of the directory, which Harbor would follow on this machine.
            await asyncio.to_thread(extract_dir, archive, target)


class _Services(DinDComposeOps):
    """Harbor's operations on the services in the sandbox."""

    # The main service mounts its logs from the sandbox, where they outlast it.
    _SELF_BIND_LOG_DIRS = True
    _CP_FILE_TIMEOUT_SEC = _CP_DIR_TIMEOUT_SEC = 600

    def __init__(self, environment: Environment) -> None:
        self._env = self._environment = environment
        self._sandbox = environment._sandbox
        self._host = _Files(self._sandbox)

    async def exec(
        self,
        command: str,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        timeout_sec: int | None = None,
        user: str | int | None = None,
        *,
        service: str | None = None,
    ) -> ExecResult:
        return await self._environment._exec(service or "main", command, cwd, env, timeout_sec, user)

    async def upload_file(self, source_path: Path | str, target_path: str) -> None:
        if await self._prepare(target_path):
            target_path = posixpath.join(target_path, Path(source_path).name)
        await super().upload_file(source_path, target_path)

    async def upload_dir(self, source_dir: Path | str, target_dir: str) -> None:
        await self._prepare(target_dir)
        await super().upload_dir(source_dir, target_dir)

    async def _prepare(self, target: str) -> bool:
        """Create the parents of an upload's target, and return whether the target is a directory."""
        script = f"mkdir -p {shlex.quote(str(PurePosixPath(target).parent))}; test -d {shlex.quote(target)}"
        return bool((await self.exec(script, cwd="/", timeout_sec=600, user=0)).return_code == 0)

    async def _compose_exec(self, subcommand: list[str], timeout_sec: int | None = None) -> ExecResult:
        result = await self._sandbox.exec([*compose.COMMAND, *subcommand], user="0", timeout=timeout_sec)
        if subcommand[0] == "cp" and "remount-ro" in result.errors:
            result = await self._sandbox.exec(compose.copy(*subcommand[1:]), user="0", timeout=timeout_sec)
        return _exec_result(result, timeout_sec)

    async def _host_exec(self, command: str, timeout_sec: int | None = None) -> ExecResult:
        result = await self._sandbox.exec(["bash", "-c", command], user="0", timeout=timeout_sec)
        return _exec_result(result, timeout_sec)

    async def _stage_file_to_host(self, source_path: Path | str, host_path: str) -> None:
        await self._host.upload_file(source_path, host_path)

    async def _stage_dir_to_host(self, source_dir: Path | str, host_dir: str) -> None:
        await self._host.upload_dir(source_dir, host_dir)

    async def _fetch_file_from_host(self, host_path: str, target_path: Path | str) -> None:
        await self._host.download_file(host_path, target_path)

    async def _fetch_dir_from_host(self, host_dir: str, target_dir: Path | str) -> None:
        await self._host.download_dir(host_dir, target_dir)


def _move_selected(source: Path, target: Path, is_wanted: Callable[[str], bool]) -> None:
    for file in sorted(source.rglob("*")):
        name = file.relative_to(source)
        if file.is_file() and not file.is_symlink() and is_wanted(name.as_posix()):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, target / name)


def _exec_result(result: cli.Result, timeout: int | None) -> ExecResult:
    if result.timed_out:
        raise _timed_out(timeout)
    return ExecResult(stdout=result.output, stderr=result.errors, return_code=result.code)


def _timed_out(timeout: int | None) -> RuntimeError:
    """Harbor would take a TimeoutError for the timeout of the whole phase."""
    return RuntimeError(f"Command timed out after {timeout} seconds")


def _egress(policy: NetworkPolicy) -> Spec:
    if policy.network_mode == NetworkMode.PUBLIC:
        return {}
    return {"egress-allow": policy.allowed_hosts} if policy.allowed_hosts else {"no-egress": True}


def _main_service(**keys: object) -> str:
    """A Compose file with literal settings for the service `main`."""
    main = {key: value for key, value in keys.items() if value}
    return json.dumps({"services": {"main": main}}, ensure_ascii=False).replace("$", "$$")
