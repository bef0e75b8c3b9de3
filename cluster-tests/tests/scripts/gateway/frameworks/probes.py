"""Records what a task can observe. `test_as_docker.py` runs this with the frameworks' Python.

    probes.py FRAMEWORK PROVIDER DIRECTORY...

Each directory has a task's files, and groups of probes in groups.txt. The results go to its results.json.
"""

import asyncio
import json
import logging.handlers
import os
import shutil
import sys
import uuid
from pathlib import Path

# Shell functions for all scripts. A zombie is not alive.
PRELUDE = """
state() { sed 's/.*) //; s/ .*//' /proc/$1/stat 2>/dev/null; }
alive() { case $(state $1) in '' | Z) return 1 ;; esac; }
dies() { for _ in $(seq 150); do alive $1 || return 0; sleep 0.2; done; return 1; }
appears() { for _ in $(seq 150); do [ -s $1 ] && return; sleep 0.2; done; return 1; }
"""
# These name the sandbox, or differ from one container to the next.
VARIABLES = "env | grep -v '^SANDKEEPER_\\|^HOSTNAME=' | sort"
WHO = f"id; pwd; umask; {VARIABLES}"
QUIET = "</dev/null >/dev/null 2>&1"

# Each is a script, or a script and the options of its command.
SCRIPTS = {
    "identity": {
        "default user": WHO,
        "root by name": (WHO, {"user": "root"}),
        "user by name": (WHO, {"user": "app"}),
        "user by number": (WHO, {"user": "1234"}),
        "user without an entry": (WHO, {"user": "4321"}),
        "user with a group": (WHO, {"user": "app:root"}),
        "own variables": (VARIABLES, {"user": "app", "env": {"HOME": "/x", "A": "two\nlines $B", "E": ""}}),
        "what the main command saw": "appears /tmp/main; cat /tmp/main",
        "readiness": "cat /tmp/ready",
        "host name": "hostname | grep -x $HOSTNAME | grep -xf /etc/hostname | sed -E 's/^[0-9a-f]{12}$/ID/'",
        "extra host": "awk '$2 == \"peer\" { print $1 }' /etc/hosts",
        "network": "ls /sys/class/net | grep -x 'lo\\|eth0'",
        "shared memory": "df -k /dev/shm | awk 'NR == 2 { print $2 }'",
        "limits": "cd /sys/fs/cgroup; cat {memory,cpu}.max memory/*y.limit_in_bytes cpu/*cfs_quota_us 2>&-",
        "process 1": "sed 's/.*-init$/an init/' /proc/1/comm",
        "zombie": f"p=$(sleep 0.1 {QUIET} & echo $!); dies $p; sleep 1; echo state $(state $p)",
        "parent of an orphan": f"p=$(sleep 600 {QUIET} & echo $!); grep PPid /proc/$p/status; kill $p",
    },
    "memory": {"out of memory": "exec tail /dev/zero", "after running out of memory": "echo still running"},
    "commands": {
        "marker file": "stat -c '%F %u' /.dockerenv",
        "working directory": ("pwd", {"cwd": "/etc"}),
        "exit code": "exit 42",
        "own exit code 124": ("exit 124", {"timeout": 600}),
        "own exit code 125": "exit 125",
        "not executable": "/etc/passwd",
        "not found": "no-such-program",
        "SIGTERM": "kill -TERM $$",
        "SIGKILL": "kill -KILL $$",
        "SIGKILL with a timeout": ("kill -KILL $$", {"timeout": 600}),
        "SIGPIPE": "yes | head -1; echo ${PIPESTATUS[0]}",
        "signal masks": "grep '^Sig[BI]' /proc/self/status | while read n m; do echo $((0x$m % 2**31)); done",
        "signal to the group": "trap 'echo trapped' TERM; kill -TERM 0; echo survived",
        "session": "read -a f </proc/$$/stat; echo $((f[4] == $$)) $((f[5] == $$)) ${f[6]}",
        "streams": "stat -Lc %F /proc/$$/fd/[012]; tty; cat; ls /proc/self/fd",
        "streams by name": ("echo out >/dev/stdout; sleep 1; echo err >/dev/stderr", {"user": "app"}),
        "standard error": "echo only >&2",
        "no output": ":",
        "invalid UTF-8": r"printf 'a\377b\r\n'",
        "new files": "cd /tmp; mkdir new; touch new/file; stat -c '%a %U %G' new new/file",
        "low port": (f"httpd -p 127.0.0.1:80 {QUIET}; echo $?", {"user": "app"}),
        "setuid bit": "grep NoNewPrivs /proc/self/status",
        "OOM score": "cd /proc; echo $(($(<$$/oom_score_adj) > $(<$(</tmp/pid)/oom_score_adj)))",
        "late output": "(sleep 0.5; echo late) & echo early",
        "held output": "sleep 600 & echo returned",
    },
}
GROUPS = {group: {} for group in [*SCRIPTS, "inspect", "harbor", "logs", "ending"]}


def probe(group):
    def register(function):
        GROUPS[group][function.__name__.replace("_", " ")] = function
        return function

    return register


async def outcome(awaitable):
    """The result, or the type of the error."""
    try:
        return await awaitable
    except Exception as error:
        return type(error).__name__


@probe("identity")
async def new_group_applies_to_the_next_command(box):
    await box.sh("echo late:x:77:root,app >>/etc/group", user="root")
    return [await box.sh("id -G"), await box.sh("id -G", user="app")]


@probe("commands")
async def server_outlives_the_timeout_of_its_finished_command(box):
    started = await box.sh(f"sleep 600 {QUIET} & echo $! >/tmp/server", timeout=25)
    return [started, await box.sh("sleep 27; alive $(cat /tmp/server)")]


@probe("commands")
async def timeout_reaches_the_same_processes(box):
    script = f"""
        sleep 600 {QUIET} & echo $! >/tmp/child
        setsid sleep 600 {QUIET} & echo $! >/tmp/daemon
        trap 'echo terminated >/tmp/trapped; exit' TERM
        echo $$ >/tmp/command; wait"""
    ended = await outcome(box.sh(script, timeout=5))
    check = "for p in child daemon command; do alive $(</tmp/$p); echo $p $?; done"
    return [ended, await box.sh(f"appears /tmp/command; sleep 5; {check}; cat /tmp/trapped")]


@probe("commands")
async def timeout_of_a_command_that_ignores_sigterm(box):
    ended = await outcome(box.sh("trap '' TERM; echo $$ >/tmp/deaf; while :; do sleep 1; done", timeout=5))
    return [ended, await box.sh("appears /tmp/deaf; sleep 2; alive $(cat /tmp/deaf)")]


@probe("commands")
async def cancelled_command_keeps_running(box):
    """That is how a framework ends an agent whose time is up."""
    command = asyncio.create_task(box.sh(f"sleep 600 {QUIET} & echo $$ $! >/tmp/cancelled; wait"))
    await box.sh("appears /tmp/cancelled")
    command.cancel()
    await asyncio.gather(command, return_exceptions=True)
    return await box.sh("sleep 5; for p in $(cat /tmp/cancelled); do alive $p; echo $?; done")


@probe("commands")
async def background_writer_loses_its_pipe(box):
    await box.sh("(sleep 1; while sleep 0.2; do echo log; done) & echo $! >/tmp/writer")
    return await box.sh("dies $(cat /tmp/writer)")


@probe("commands")
async def command_cannot_start(box):
    """Docker's codes and messages depend on its version."""
    results = [await box.sh("true", cwd="/missing"), await box.sh("true", user="nobody-here")]
    return [code != 0 for code, *_ in results]


@probe("ending")
async def signals_to_the_main_command(box):
    """Without an init, the main command is process 1, which the kernel protects."""
    await outcome(box.sh("killall tail sleep; kill 1; killall -9 tail sleep; sleep 20", user="root"))
    result = await outcome(box.sh("echo still running"))
    # Harbor's Docker environment returns a failure, and the adapter raises one. Both end the trial.
    has_ended = result == "SandkeeperError" or (result[0] == 1 and result[1].endswith(" is not running\n"))
    return "ended" if has_ended else result


@probe("inspect")
async def programs_without_a_shell(box):
    await box.sh("cd /tmp; echo 'echo ran' >bare; chmod +x bare")
    results = {}
    for program in ["no-such-program", "/etc/passwd", "/tmp/bare"]:
        for timeout in None, 600:
            result = await outcome(box.sandbox.exec([program], timeout=timeout))
            # Only `timeout` has the same codes and messages with every version of Docker.
            if not isinstance(result, str):
                result = [result.returncode, result.stdout, result.stderr] if timeout else result.success
            results[f"{program} {timeout}"] = result
    return results


@probe("inspect")
async def relative_directory_and_input(box):
    await box.sh("mkdir sub", user="root")
    result = await box.sandbox.exec(["sh", "-c", "pwd; wc -c"], cwd="sub", input=bytes(range(256)) * 999)
    return [result.returncode, result.stdout]


@probe("inspect")
async def output_before_a_timeout(box):
    try:
        await box.sandbox.exec(["sh", "-c", "echo out; echo err >&2; exec sleep 600"], timeout=3)
    except TimeoutError as error:
        return [str(error), error.truncated_output, error.reason]


@probe("inspect")
async def written_files(box):
    await box.sandbox.write_file("/tmp/made/text", "a\r\n")
    await box.sandbox.write_file("/tmp/owned/bytes", b"\0\xff", user="app")
    await box.sh("cd /tmp; echo old >kept; chmod 751 kept; chown app kept; ln -s kept link", user="root")
    await box.sandbox.write_file("/tmp/link", "new")
    listing = await box.sh(
        "cd /tmp; stat -c '%n %F %a %U %s' made/text owned/bytes kept link; stat -c %a%U made owned"
    )
    return [listing, await box.sandbox.read_file("/tmp/made/text"), await box.sandbox.read_file("/tmp/link")]


@probe("inspect")
async def file_errors(box):
    await box.sh("cd /tmp; echo >secret; chmod 600 secret; printf '\\377' >binary", user="root")
    read, write = box.sandbox.read_file, box.sandbox.write_file
    calls = [
        read("/missing"),
        read("/tmp"),
        read("/tmp/binary"),
        read("/tmp/secret", user="app"),
        read("/tmp/secret", user="nobody-here"),
        write("/tmp", ""),
        write("/tmp/secret", "", user="app"),
        write("/etc/new/file", "", user="app"),
    ]
    return [await outcome(call) for call in calls]


@probe("harbor")
async def uploaded_files(box):
    source = Path("upload").absolute()
    (source / "sub").mkdir(parents=True)
    for name, mode in {"script": 0o755, "sub/private": 0o600}.items():
        (source / name).write_text(name)
        (source / name).chmod(mode)
    (source / "link").symlink_to("script")
    await box.sh(
        "mkdir -m 700 /tmp/old; chown app /tmp/old; touch /tmp/old/kept /tmp/old/script", user="root"
    )
    await box.environment.upload_dir(source, "/tmp/up/new")
    await box.environment.upload_dir(source, "/tmp/old")
    await box.environment.upload_file(source / "script", "/tmp/up/missing/renamed")
    await box.environment.upload_file(source / "script", "/tmp/up")
    await box.environment.upload_file(source / "script", "/tmp/up/slash/")
    return await box.sh("cd /tmp; find up old | sort | xargs stat -c '%n %F %a %u:%g'", user="root")


@probe("harbor")
async def downloaded_files(box):
    await box.sh(
        "mkdir -p /tmp/down/sub; cd /tmp/down; echo 1 >a; echo 2 >sub/b; chmod 600 sub/b", user="root"
    )
    target = Path("download").absolute()
    target.mkdir()
    await box.environment.download_dir("/tmp/down", target / "all")
    await box.environment.download_file("/tmp/down/sub/b", target / "one")
    missing = await outcome(box.environment.download_file("/missing", target / "missing"))
    files = {str(file.relative_to(target)): file.read_text() for file in target.rglob("*") if file.is_file()}
    return [files, missing is None]


@probe("harbor")
async def log_directories(box):
    return await box.sh("stat -c '%n %a %U' /logs/*")


async def logs(box, name):
    """The agent's logs as a trial gets them: all, and without those that a pattern excludes."""
    whole, filtered = Path(f"logs-{name}").absolute(), Path(f"filtered-{name}").absolute()
    if box.environment.capabilities.mounted:
        # A trial reads the mount, which is in the daemon's sandbox.
        mount = f"reference:{Path('trial').absolute()}/."
        copy = await asyncio.create_subprocess_exec(
            os.environ["SANDKEEPER_TEST_BINARY"], "cp", "--allow-changes", mount, whole
        )
        assert await copy.wait() == 0
        shutil.copytree(whole, filtered, ignore=shutil.ignore_patterns("*.db"))
    else:
        await box.environment.download_dir("/logs/agent", whole)
        await box.environment.download_dir_filtered(
            source_dir="/logs/agent", target_dir=filtered, exclude=["*.db"]
        )
    names = [sorted(file.name for file in directory.iterdir()) for directory in (whole, filtered)]
    return [*names, (whole / "steps").read_text()]


@probe("logs")
async def logs_while_they_change_and_after_the_end(box):
    writer = "while :; do echo x 1<>state.db; sleep 0.005; done"
    await box.sh(
        f"cd /logs/agent; echo one >steps; head -c 20000000 /dev/zero >state.db; sh -c '{writer}' {QUIET} &"
    )
    changing = await logs(box, "changing")
    await outcome(box.sh("echo two >>/logs/agent/steps; sleep 600", timeout=3))
    timed_out = await logs(box, "timed-out")
    await outcome(box.sh("echo three >>/logs/agent/steps; touch /stop; sleep 30"))
    return [changing, timed_out, await logs(box, "ended")]


@probe("harbor")
async def name_of_the_service(box):
    return await box.sh(f"httpd -p 8080 -h /etc {QUIET}; wget -qO- http://main:8080/passwd | head -1")


async def observe(box, groups):
    # Docker's containers do not inherit the sandbox's variables.
    results = {"uses Docker": (await box.sh('[ -z "$SANDKEEPER_SANDBOX_ID" ]'))[0] == 0}
    for group in groups:
        for name, script in SCRIPTS.get(group, {}).items():
            script, options = (script, {}) if isinstance(script, str) else script
            results[name] = await outcome(box.sh(script, **options))
        # Most of these wait.
        calls = {name: outcome(function(box)) for name, function in GROUPS[group].items()}
        results.update(zip(calls, await asyncio.gather(*calls.values()), strict=True))
    return results


class InspectBox:
    def __init__(self, sandbox):
        self.sandbox = sandbox

    async def sh(self, script, **options):
        command = ["bash", "-c", PRELUDE + script]
        result = await self.sandbox.exec(command, concurrency=False, **options)
        return [result.returncode, result.stdout, result.stderr]


class HarborBox:
    def __init__(self, environment):
        self.environment = environment

    async def sh(self, script, timeout=None, **options):
        result = await self.environment.exec(PRELUDE + script, timeout_sec=timeout, **options)
        return [result.return_code, result.stdout, result.stderr]


def inspect(provider, groups):
    from inspect_ai import Task, eval
    from inspect_ai.dataset import Sample
    from inspect_ai.solver import solver
    from inspect_ai.util import sandbox

    results = {"started": False}

    @solver
    def probes():
        async def solve(state, generate):
            results.update(await observe(InspectBox(sandbox()), groups), started=True)
            return state

        return solve

    config = os.path.abspath("compose.yaml" if Path("compose.yaml").exists() else "Dockerfile")
    task = Task(
        [Sample(input="none", metadata={"shade": "dark"})], solver=probes(), sandbox=(provider, config)
    )
    (log,) = eval(task, model="mockllm/model", display="none")
    if log.error:
        print(log.error.message, file=sys.stderr)
    return results


async def harbor(provider, groups):
    from harbor.environments.docker.docker import DockerEnvironment
    from harbor.models.task.config import TaskConfig
    from harbor.models.trial.paths import TrialPaths
    from sandkeeper.harbor import Environment

    logs = [f"/logs/{name}" for name in ("agent", "artifacts", "verifier")]
    environment = {"docker": DockerEnvironment, "sandkeeper": Environment}[provider](
        environment_dir=Path("environment").absolute(),
        environment_name="probes",
        session_id=f"probes-{uuid.uuid4().hex}",
        trial_paths=TrialPaths(Path("trial").absolute()),
        task_env_config=TaskConfig.model_validate_toml(Path("task.toml").read_text()).environment,
        auto_mounting=provider == "docker" and "logs" in groups,
        auto_mounts=[
            {"type": "bind", "source": str(Path("trial").absolute()), "target": path} for path in logs
        ],
    )
    try:
        try:
            await environment.start(force_build=False)
        except RuntimeError as error:
            print(error, file=sys.stderr)
            return {"started": False}
        return {**await observe(HarborBox(environment), groups), "started": True}
    finally:
        await environment.stop(delete=True)


if __name__ == "__main__":
    framework, provider, *directories = sys.argv[1:]
    warnings = logging.handlers.BufferingHandler(10_000)
    logging.getLogger("sandkeeper").addHandler(warnings)
    for directory in directories:
        os.chdir(directory)
        groups = Path("groups.txt").read_text().split()
        warnings.buffer.clear()
        results = (
            inspect(provider, groups) if framework == "inspect" else asyncio.run(harbor(provider, groups))
        )
        Path("results.json").write_text(json.dumps(results, indent=1))
        Path("warnings.json").write_text(json.dumps([record.getMessage() for record in warnings.buffer]))
