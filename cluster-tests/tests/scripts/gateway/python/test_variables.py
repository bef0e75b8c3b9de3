"""`GET http://localhost:49983/envs` inside a sandbox."""

import json
import os

import httpx
import pytest
from e2b import CommandExitException, Sandbox
from sandbox_helpers import cli, describe, eventually, is_warm, template

FETCH = "wget -qO- http://127.0.0.1:49983/envs"
PAUSE = "exec sleep 86400"
# Responds on port 8000 with what it finds at that moment.
RELAY = f"""mkdir -p ~/cgi-bin; cd
printf '#!/bin/sh\\necho; {FETCH}' > cgi-bin/envs; chmod +x cgi-bin/envs
exec httpd -f -p 8000"""


def variables(sandbox: Sandbox) -> dict[str, str]:
    return json.loads(sandbox.commands.run(FETCH, envs={"OF_COMMAND": "1"}).stdout)


def test_it_has_the_variables_of_the_sandbox_and_follows_an_update() -> None:
    given = {"QUOTED": 'a "b"\n\\ é', "LARGE": "x" * 30_000}
    with Sandbox.create("base", envs=given) as sandbox:
        found = variables(sandbox)
        assert given.items() <= found.items() and found["PATH"] == "/bin" and "OF_COMMAND" not in found
        # The address is 127.0.0.1, and no other.
        listening = sandbox.commands.run("cat /proc/net/tcp* | grep ':C33F 0*:0000 0A'").stdout
        assert [line.split()[1] for line in listening.splitlines()] == ["0100007F:C33F"]

        cli("update", "--id", sandbox.sandbox_id, "--env", "QUOTED=updated")
        eventually(
            lambda: (now := describe(sandbox))["phase"] == "PHASE_RUNNING" and int(now["generation"]) > 1
        )
        assert variables(sandbox)["QUOTED"] == "updated"


def test_silent_and_bad_clients_block_nobody() -> None:
    with Sandbox.create("base") as sandbox:
        script = f"""for i in $(seq 100); do exec {{fd}}<>/dev/tcp/127.0.0.1/49983; done
            head -c 100000 /dev/zero 2>/dev/null >&$fd
            wget -qO- http://127.0.0.1:49983/files; {FETCH}; echo; ls /proc/1/fd 2>/dev/null | wc -l"""
        result = sandbox.commands.run(script, user="root")
        body, descriptors = result.stdout.splitlines()
        assert json.loads(body)["HOME"] == "/home/user" and "404" in result.stderr
        assert int(descriptors) < 60


@pytest.mark.parametrize("first", ["command", "connection"])
def test_a_claim_is_visible_to_the_first_use(first: str) -> None:
    flags = ["--warm-min=1", "--env=FROM=template", "--env=KEPT=yes", "--ready-tcp=8000"]
    with template(f"variables-{first}", RELAY, *flags) as name:
        eventually(lambda: is_warm(name))
        sandbox = Sandbox.create(name, envs={"FROM": "claim"})
    with sandbox:
        assert describe(sandbox)["claimed"]
        if first == "command":
            found = variables(sandbox)
        else:
            headers = {
                "Host": sandbox.get_host(8000),
                "e2b-traffic-access-token": sandbox.traffic_access_token,
            }
            found = httpx.get(os.environ["E2B_API_URL"] + "/cgi-bin/envs", headers=headers, timeout=60).json()
        assert (found["FROM"], found["KEPT"]) == ("claim", "yes")


def test_it_is_there_before_the_main_command_and_beside_an_init_program() -> None:
    with template("variables-early", f"{FETCH} > ~/new; mv ~/new ~/early; {PAUSE}") as name:
        with Sandbox.create(name, envs={"FROM": "create"}) as sandbox:
            eventually(lambda: sandbox.files.exists("early"))
            assert json.loads(sandbox.files.read("early"))["FROM"] == "create"
    with template("variables-no-init", PAUSE, "--no-init") as name:
        with Sandbox.create(name, envs={"FROM": "create"}) as sandbox:
            assert variables(sandbox)["FROM"] == "create"


def test_the_switch_decides_but_never_for_the_hosts_network() -> None:
    with Sandbox.create("base", envs={"SANDKEEPER_SERVE_ENVS": "0"}) as sandbox:
        with pytest.raises(CommandExitException, match="refused"):
            variables(sandbox)
    on = "--env=SANDKEEPER_SERVE_ENVS=1"
    for flags, listens in [([], False), ([on], True), ([on, "--network=host"], False)]:
        cli("create", "switched", "--template=base", "--mode=strong", "--grace=0s", *flags)
        try:
            assert (":C33F " in cli("exec", "switched", "--", "cat", "/proc/net/tcp")) == listens, flags
        finally:
            cli("terminate", "switched", "--wait")
