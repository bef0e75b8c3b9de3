"""Commands that run while their container is saved. They run as root, which every agent can save."""

import os

import pytest
from e2b import Sandbox, SandboxException
from sandbox_helpers import cli, describe, eventually

SCRIPT = "echo begun; until test -e /go; do sleep 0.1; done; echo ended"


@pytest.fixture
def box():
    image = os.environ["SANDKEEPER_TEST_IMAGE"]
    cli(
        "template",
        "create",
        "saved",
        "--image",
        image,
        "--save-memory",
        "--no-memory-snapshot",
        "--",
        ":pause",
    )
    with Sandbox.create(
        "saved", timeout=900, lifecycle={"on_timeout": "pause", "auto_resume": True}
    ) as sandbox:
        yield sandbox
    cli("template", "delete", "saved")


def save(box):
    box.pause()
    eventually(lambda: describe(box)["suspension"] == "SUSPENSION_SAVED")


@pytest.mark.parametrize("start", ["sh -c", "setsid sh -c"])
def test_a_daemon_that_has_lost_its_parent_is_saved(box, start):
    command = box.commands.run(f"{start} 'sleep 777 &'; {SCRIPT}", user="root", background=True, timeout=600)
    daemons = "ps -o args | grep -c '^sleep 777' || true"
    eventually(lambda: box.commands.run(daemons, user="root").stdout == "1\n")
    save(box)
    assert box.commands.run(f"{daemons}; touch /go", user="root").stdout == "1\n"
    assert command.wait().stdout == "begun\nended\n"


def test_the_caller_gets_all_output_and_does_not_undo_a_pause(box):
    command = box.commands.run(SCRIPT, user="root", background=True, timeout=600)
    for _ in range(2):
        save(box)
        box.connect()
    Sandbox.delete_snapshot(box.create_snapshot().snapshot_id)
    box.commands.run("touch /go", user="root")
    assert command.wait().stdout == "begun\nended\n"


def test_the_wait_ends_when_the_saved_sandbox_is_killed(box):
    command = box.commands.run(SCRIPT, user="root", background=True, timeout=600)
    save(box)
    box.kill()
    with pytest.raises(SandboxException, match="ended before the command did"):
        command.wait()
