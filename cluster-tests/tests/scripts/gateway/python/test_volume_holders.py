"""The sandboxes through which a volume's files are reached."""

import os
import subprocess

import pytest
from e2b import Volume

IMAGE = os.environ["SANDKEEPER_TEST_IMAGE"]


def cli(line: str) -> str:
    return subprocess.check_output([os.environ["SANDKEEPER_TEST_BINARY"], *line.split()], text=True).strip()


def test_a_volume_token_has_only_the_grants_of_its_caller() -> None:
    plain = cli("token create plain --role user -n holders")
    granted = cli("token create granted --role user -n holders --grant host-network")
    cli(f"template create base -n holders --image {IMAGE} --network host -- sleep 600")
    denied = Volume.create("data", api_key=plain)
    allowed = Volume.connect(denied.volume_id, api_key=granted)
    with pytest.raises(Exception, match=r"cannot start a sandbox.*grant `host-network`"):
        denied.write_file("/note", "plain")
    allowed.write_file("/note", "granted")
    with pytest.raises(Exception, match="uses its host's network"):
        denied.read_file("/note")
    assert allowed.read_file("/note") == "granted"
    assert Volume.destroy(denied.volume_id, api_key=granted)


def test_only_an_idle_holder_is_woken() -> None:
    volume = Volume.create("sleepy")
    cli(f"create sleepy --image {IMAGE} --volume sleepy:/data --idle-timeout 1s -- sleep 600")
    cli("wait sleepy --for suspended")
    volume.write_file("/note", "awake")
    assert volume.read_file("/note") == "awake"
    cli("stop sleepy")
    with pytest.raises(Exception, match="resume or kill"):
        volume.read_file("/note")
    cli("terminate sleepy")
    assert Volume.destroy(volume.volume_id)
