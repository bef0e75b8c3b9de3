"""Commands and terminals through E2B's Python SDK."""

import hashlib
import os
from collections.abc import Iterator

import httpx
import pytest
from e2b import (
    AsyncSandbox,
    AuthenticationException,
    CommandExitException,
    InvalidArgumentException,
    NotFoundException,
    PtySize,
    Sandbox,
    TimeoutException,
)
from e2b.exceptions import SandboxNotRunningException
from sandbox_helpers import describe, eventually, is_warm, template


@pytest.fixture(scope="module")
def sandbox() -> Iterator[Sandbox]:
    with Sandbox.create("base", envs={"FROM": "sandbox"}) as created:
        yield created


def test_a_command_leads_neither_its_session_nor_its_group(sandbox: Sandbox) -> None:
    """`setsid` would otherwise fork, and return 0 at once."""
    with pytest.raises(CommandExitException) as failed:
        sandbox.commands.run("exec setsid sh -c 'sleep 0.5; echo done; exit 7'")
    assert (failed.value.exit_code, failed.value.stdout) == (7, "done\n")
    identity = "cut -d' ' -f1,5,6 /proc/$$/stat"
    (pid, group, session), (_, *others) = (sandbox.commands.run(identity).stdout.split() for _ in range(2))
    assert pid not in (group, session) and not {group, session} & set(others)


@pytest.mark.parametrize("start", ["", "exec setsid "])
def test_a_kill_reaches_the_children_of_a_command(sandbox: Sandbox, start: str) -> None:
    command = sandbox.commands.run(f"{start}sh -c 'sleep 777 & sleep 778'", background=True)

    def children() -> int:
        return int(sandbox.commands.run("ps -o args | grep -c '^sleep 77[78]' || true").stdout)

    eventually(lambda: children() == 2)
    assert command.kill()
    eventually(lambda: children() == 0)


def test_a_command_has_the_variables_of_e2b(sandbox: Sandbox) -> None:
    printed = sandbox.commands.run("echo $E2B_SANDBOX $E2B_SANDBOX_ID $E2B_TEMPLATE_ID").stdout
    assert printed.split() == ["true", sandbox.sandbox_id, sandbox.get_info().template_id]


def test_connect_works_with_the_headers_of_older_sdks(sandbox: Sandbox) -> None:
    headers = {"E2b-Sandbox-Id": sandbox.sandbox_id, "E2b-Sandbox-Port": "49983"}
    url = f"{os.environ['E2B_API_URL']}/sandboxes/{sandbox.sandbox_id}/connect"
    response = httpx.post(
        url, headers={**headers, "X-API-KEY": os.environ["E2B_API_KEY"]}, json={"timeout": 300}
    )
    assert response.json()["sandboxID"] == sandbox.sandbox_id


def test_one_call_sends_a_large_input(sandbox: Sandbox) -> None:
    command = sandbox.commands.run(f"head -c {10 << 20} | wc -c", background=True, stdin=True)
    sandbox.commands.send_stdin(command.pid, "x" * (10 << 20))
    assert int(command.wait().stdout) == 10 << 20


def test_output_and_exit_codes(sandbox: Sandbox) -> None:
    result = sandbox.commands.run("echo héllo; echo oops >&2")
    assert (result.stdout, result.stderr, result.exit_code, result.error) == ("héllo\n", "oops\n", 0, None)
    for script, expected in [("exit 137", (137, "exit status 137")), ("kill -9 $$", (-1, "signal: killed"))]:
        with pytest.raises(CommandExitException) as failed:
            sandbox.commands.run(script)
        assert (failed.value.exit_code, failed.value.error) == expected


def test_user_directory_and_variables(sandbox: Sandbox) -> None:
    run = sandbox.commands.run
    script = "mkdir -p sub; echo $(id -un) $USER $LOGNAME $HOME $PWD $FROM"
    assert run(script).stdout == "user user user /home/user /home/user sandbox\n"
    as_root = run(script, user="root", cwd="~", envs={"FROM": "command"})
    assert as_root.stdout == "root root root /root /root command\n"
    for cwd in ["sub", "~/sub", "/home/user/sub"]:
        assert run("pwd", cwd=cwd).stdout == "/home/user/sub\n"
    with pytest.raises(InvalidArgumentException, match="/home/user/missing"):
        run("true", cwd="missing")
    with pytest.raises(AuthenticationException, match="nobody-here"):
        run("true", user="nobody-here")


def test_a_command_may_be_as_long_as_linux_allows(sandbox: Sandbox) -> None:
    # An argument has at most 128 KiB, including its final NUL.
    script = "echo -n {} | wc -c"
    size = 128 * 1024 - 1 - len(script.format(""))
    assert sandbox.commands.run(script.format("x" * size)).stdout == f"{size}\n"
    with pytest.raises(InvalidArgumentException, match="the limit of Linux"):
        sandbox.commands.run(script.format("x" * (size + 1)))


def test_a_background_command_is_listed_connected_and_killed(sandbox: Sandbox) -> None:
    started = sandbox.commands.run("sleep 600", background=True)
    started.disconnect()
    assert [(found.pid, found.args[-1]) for found in sandbox.commands.list()] == [(started.pid, "sleep 600")]
    with pytest.raises(InvalidArgumentException, match="without stdin"):
        started.send_stdin("lost")
    connected = sandbox.commands.connect(started.pid)
    assert started.kill()
    with pytest.raises(CommandExitException) as failed:
        connected.wait()
    assert failed.value.exit_code == -1
    assert (sandbox.commands.list(), started.kill()) == ([], False)
    with pytest.raises(NotFoundException):
        sandbox.commands.connect(started.pid)


def test_input_arrives_in_order(sandbox: Sandbox) -> None:
    command = sandbox.commands.run("sha256sum; sleep 600", background=True, stdin=True)
    pieces = [os.urandom(size) for size in [1, 0, 1_400_000, 10, 70_000]]
    for piece in pieces:
        command.send_stdin(piece)
    command.close_stdin()
    with pytest.raises(InvalidArgumentException, match="closed"):
        command.send_stdin("late")
    assert next(iter(command))[0].startswith(hashlib.sha256(b"".join(pieces)).hexdigest())
    assert command.kill()


def test_a_timeout_kills_the_command(sandbox: Sandbox) -> None:
    with pytest.raises(TimeoutException, match="timeout"):
        sandbox.commands.run("sleep 600", timeout=0.5)
    eventually(lambda: not sandbox.commands.list())


def test_a_large_output_waits_for_its_reader(sandbox: Sandbox) -> None:
    command = sandbox.commands.run("yes 123456789 | head -c 50000000", background=True, timeout=0)
    # Longer than the sandbox waits for a reader that did not start the command.
    sandbox.commands.run("sleep 3")
    whole = command.wait().stdout == "123456789\n" * 5_000_000
    assert whole


def test_a_terminal_is_resized_and_reconnected(sandbox: Sandbox) -> None:
    terminal = sandbox.pty.create(PtySize(rows=24, cols=80))
    terminal.disconnect()
    connected = sandbox.pty.connect(terminal.pid)
    sandbox.pty.resize(terminal.pid, PtySize(rows=31, cols=97))
    sandbox.pty.send_stdin(terminal.pid, b"echo $TERM $(stty size); exit\n")
    shown = bytearray()
    connected.wait(on_pty=shown.extend)
    assert b"xterm-256color 31 97" in shown


async def test_the_async_sdk(sandbox: Sandbox) -> None:
    connected = await AsyncSandbox.connect(sandbox.sandbox_id)
    command = await connected.commands.run("cat", background=True, stdin=True)
    await command.send_stdin("typed")
    await command.close_stdin()
    assert (await command.wait()).stdout == "typed"
    shown = bytearray()
    terminal = await connected.pty.create(PtySize(rows=24, cols=80), on_data=shown.extend)
    await connected.pty.send_stdin(terminal.pid, b"echo $((6 * 7)); exit\n")
    await terminal.wait()
    assert b"42" in shown


def test_a_warm_sandbox_gets_its_variables_is_woken_and_ends() -> None:
    flags = ["--warm-min=1", "--idle-timeout=1s", "--working-dir=/"]
    with template("commands", "exec sleep 86400", *flags) as name:
        eventually(lambda: is_warm(name))
        sandbox = Sandbox.create(name, envs={"FROM": "claim"})
    assert describe(sandbox)["claimed"]
    eventually(lambda: describe(sandbox)["phase"] == "PHASE_SUSPENDED")
    assert sandbox.is_running() and describe(sandbox)["phase"] == "PHASE_SUSPENDED"
    assert sandbox.commands.run("echo $FROM $PWD").stdout == "claim /home/user\n"
    assert sandbox.is_running()

    command = sandbox.commands.run("sleep 600", background=True)
    sandbox.kill()
    assert not sandbox.is_running()
    with pytest.raises(SandboxNotRunningException, match="killed or reached its end of life"):
        command.wait()
    for call in [sandbox.commands.list, lambda: sandbox.commands.run("true")]:
        with pytest.raises(SandboxNotRunningException):
            call()
