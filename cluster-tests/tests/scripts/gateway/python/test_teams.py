"""E2B's SDK with another namespace's shared templates, and under a quota's ceilings."""

import os

import pytest
import requests
from e2b import ALL_TRAFFIC, Sandbox, Template, Volume


def api(method, path, status=200, **body):
    url, headers = os.environ["E2B_API_URL"] + path, {"X-API-KEY": os.environ["E2B_API_KEY"]}
    response = requests.request(method, url, json=body or None, headers=headers, timeout=120)
    assert response.status_code == status, response.text
    return response.json()


def copies_of(sandbox):
    """Pauses and resumes the sandbox, and returns a fork and a sandbox from a snapshot."""
    sandbox.files.write("note", "kept")
    sandbox.pause()
    assert Sandbox.connect(sandbox.sandbox_id).commands.run("cat note").stdout == "kept"
    copies = [*sandbox.fork(), Sandbox.create(sandbox.create_snapshot().snapshot_id)]
    assert [copy.files.read("note") for copy in copies] == ["kept", "kept"]
    return copies


def use_a_volume():
    volume = Volume.create("data")
    volume.write_file("/note", "kept")
    assert volume.read_file("/note") == "kept"


def test_a_shared_template_stays_the_template_of_its_sandboxes():
    sandbox = Sandbox.create("platform/disk")
    fork, restored = copies_of(sandbox)
    listed = {found.sandbox_id: found.template_id for found in Sandbox.list().next_items()}
    assert listed[sandbox.sandbox_id] == listed[fork.sandbox_id] == "platform/disk"
    assert len(api("GET", "/v2/sandboxes?template=platform/disk")) == 2
    # The caller's own template `disk` has no rules.
    for one in [sandbox, fork, restored]:
        one.update_network({"allow_out": ["192.0.2.1"], "deny_out": [ALL_TRAFFIC]})
        one.update_network({})
        assert one.get_info().network["allow_out"] == ["192.0.2.0/24"]


def test_only_shared_templates_are_visible():
    listed = {found["templateID"]: found["public"] for found in api("GET", "/templates")}
    assert listed == {"disk": False, "platform/base": True, "platform/disk": True}
    assert api("GET", "/templates/platform%2Fdisk")["templateID"] == "platform/disk"
    assert Template.exists("platform/base")
    assert not Template.exists("platform/private")
    with pytest.raises(Exception, match="does not exist"):
        Sandbox.create("platform/private")
    api("DELETE", "/templates/platform%2Fdisk", 403)


def test_defaults_fit_the_ceilings():
    sandbox = Sandbox.create("disk")
    sandbox.set_timeout(3600)
    for one in [sandbox, *copies_of(sandbox)]:
        info = one.get_info()
        assert (info.end_at - info.started_at).total_seconds() < 300
    with Sandbox.create(lifecycle={"on_timeout": "pause", "auto_resume": True}) as pausing:
        pausing.pause()
        assert pausing.connect().commands.run("echo hi").stdout == "hi\n"
    use_a_volume()
    assert api("POST", "/sandboxes", 400, templateID="base", timeout=3600)["reason"] == "QUOTA_EXCEEDED"
