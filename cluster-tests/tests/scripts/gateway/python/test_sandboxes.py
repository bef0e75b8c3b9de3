"""The life cycle of sandboxes, snapshots and volumes, through the synchronous and the asynchronous SDK."""

import os
import time
from datetime import UTC, datetime
from uuid import uuid4

import httpx
import pytest
from e2b import (
    AsyncSandbox,
    AsyncVolume,
    Sandbox,
    SandboxNotFoundException,
    SandboxQuery,
    SandboxState,
    Template,
    Volume,
)

FILES_ONLY = {"action": "pause", "mode": "filesystem"}


def seconds_left(sandbox):
    return (sandbox.get_info().end_at - datetime.now(UTC)).total_seconds()


def listed(order=None, **query):
    """The ids of the matching sandboxes, read one per page."""
    pages, ids = Sandbox.list(SandboxQuery(**query), limit=1, order=order), []
    while pages.has_next:
        ids += [info.sandbox_id for info in pages.next_items()]
    return ids


def time_out(sandbox):
    """Lets the timeout pause the sandbox."""
    sandbox.set_timeout(0)
    deadline = time.monotonic() + 60
    while sandbox.get_info().state != SandboxState.PAUSED:
        assert time.monotonic() < deadline, "the sandbox is not paused"
        time.sleep(0.1)


def test_life_cycle():
    metadata = {"run": uuid4().hex, "odd key&": "a b+c=%20/ü"}
    first = Sandbox.create(timeout=1000, metadata=metadata, envs={"GREETING": "hello"})
    second = Sandbox.create(metadata=metadata, cpu_count=1, memory_mb=128)
    ids = [first.sandbox_id, second.sandbox_id]
    assert first.commands.run("echo $GREETING").stdout == "hello\n"
    info = second.get_info()
    assert (info.template_id, info.metadata, info.cpu_count, info.memory_mb) == ("base", metadata, 1, 128)
    sample = second.get_metrics()[-1]
    assert 0 < sample.mem_used < sample.mem_total == 128 << 20

    assert listed(metadata=metadata) == ids[::-1]
    assert listed("asc", metadata=metadata) == ids
    assert listed(metadata=metadata, started_after=info.started_at) == ids[1:]
    assert listed(metadata=metadata, template="disk") == []

    # Connect only extends a sandbox's life, and set_timeout also shortens it.
    Sandbox.connect(first.sandbox_id, timeout=10)
    assert 700 < seconds_left(first) <= 1000
    Sandbox.connect(first.sandbox_id, timeout=2000)
    assert 1700 < seconds_left(first) <= 2000
    first.set_timeout(500)
    assert 200 < seconds_left(first) <= 500

    process = first.commands.run("sleep 600", background=True, timeout=0)
    process.disconnect()
    assert first.pause()
    assert not first.pause()
    assert not first.is_running()
    assert listed(metadata=metadata, state=[SandboxState.PAUSED]) == ids[:1]
    assert 23 * 3600 < seconds_left(first) <= 24 * 3600
    first.set_paused_retention(3600)
    assert 3300 < seconds_left(first) <= 3600
    first.set_paused_retention(None)
    assert first.get_info().paused_expires_at is None
    first.connect(timeout=400)
    assert 100 < seconds_left(first) <= 400
    assert process.pid in [running.pid for running in first.commands.list()]

    assert Sandbox.delete_snapshot(first.create_snapshot().snapshot_id)
    first.files.write("/tmp/note", "kept")
    assert first.pause(mode="filesystem")
    assert first.connect().commands.list() == []
    assert first.pause()
    assert first.connect(on_resume="reboot").files.read("/tmp/note") == "kept"

    assert first.kill()
    assert not first.kill()
    assert not Sandbox.kill("no such id")
    with pytest.raises(SandboxNotFoundException):
        Sandbox.connect(first.sandbox_id)
    second.set_timeout(1)
    deadline = time.monotonic() + 60
    while listed(metadata=metadata):
        assert time.monotonic() < deadline, "the sandbox does not expire"
        time.sleep(0.1)


def test_pause_on_timeout():
    with Sandbox.create(lifecycle={"on_timeout": "pause"}) as sandbox:
        expected = {"on_timeout": "pause", "auto_resume": False, "paused_retention": 24 * 3600}
        assert sandbox.get_info().lifecycle == expected
        process = sandbox.commands.run("sleep 600", background=True, timeout=0)
        process.disconnect()
        time_out(sandbox)
        assert 23 * 3600 < seconds_left(sandbox) <= 24 * 3600
        assert not sandbox.is_running()
        assert not sandbox.pause()
        with pytest.raises(Exception, match="running sandbox was not found"):
            sandbox.commands.run("true")

        sandbox.connect(timeout=100)
        assert 0 < seconds_left(sandbox) <= 100
        assert process.pid in [running.pid for running in sandbox.commands.list()]
        sandbox.set_paused_retention(7200)
        time_out(sandbox)
        assert 6900 < seconds_left(sandbox) <= 7200
        sandbox.set_paused_retention(None)
        assert sandbox.get_info().paused_expires_at is None


def test_a_timeout_can_keep_only_the_files():
    with Sandbox.create("disk", lifecycle={"on_timeout": FILES_ONLY, "paused_retention": 3600}) as sandbox:
        sandbox.files.write("note", "kept")
        sandbox.commands.run("sleep 600", background=True, timeout=0).disconnect()
        time_out(sandbox)
        assert 3300 < seconds_left(sandbox) <= 3600
        assert sandbox.connect().files.read("note") == "kept"
        assert sandbox.commands.list() == []


def test_use_resumes_automatically():
    with Sandbox.create(timeout=1000, lifecycle={"on_timeout": "pause", "auto_resume": True}) as sandbox:
        assert sandbox.get_info().lifecycle["auto_resume"]
        sandbox.files.write("/tmp/index.html", "kept")
        sandbox.commands.run("busybox httpd -p 8000 -h /tmp")
        headers = {
            "E2b-Sandbox-Id": sandbox.sandbox_id,
            "E2b-Sandbox-Port": "8000",
            "E2B-Traffic-Access-Token": sandbox.traffic_access_token,
        }
        uses = [
            lambda: sandbox.commands.run("cat /tmp/index.html").stdout,
            lambda: sandbox.files.read("/tmp/index.html"),
            lambda: httpx.get(os.environ["E2B_SANDBOX_URL"], headers=headers, timeout=60).text,
        ]
        for use in uses:
            for pause in [lambda: time_out(sandbox), sandbox.pause]:
                pause()
                assert sandbox.is_running()
                assert sandbox.get_info().state == SandboxState.PAUSED
                assert use() == "kept"
                assert sandbox.get_info().state == SandboxState.RUNNING
                assert 700 < seconds_left(sandbox) <= 1000


def test_a_sandbox_from_a_snapshot_has_its_own_life_cycle():
    with Sandbox.create("disk", lifecycle={"on_timeout": "pause", "auto_resume": True}) as source:
        with pytest.raises(Exception, match="memory cannot be saved"):
            source.create_snapshot(mode="full")
        snapshot = source.create_snapshot().snapshot_id
        with source.fork()[0] as fork:
            assert fork.get_info().lifecycle == source.get_info().lifecycle
    with Sandbox.create(snapshot) as plain:
        assert plain.get_info().lifecycle["on_timeout"] == "kill"
    with Sandbox.create(snapshot, lifecycle={"on_timeout": "pause"}) as pausing:
        time_out(pausing)
    assert Sandbox.delete_snapshot(snapshot)


def test_snapshots_and_forks():
    name, metadata = f"Snapshot_{uuid4().hex}", {"run": uuid4().hex}
    with Sandbox.create("disk", metadata=metadata) as source:
        source.files.write("note", "one")
        source.create_snapshot(name)
        source.files.write("note", "two")
        snapshot = source.create_snapshot(name)
        assert source.list_snapshots().next_items() == [snapshot]
        assert listed(metadata=metadata) == [source.sandbox_id]

        source.files.write("note", "three")
        for fork in source.fork(count=2):
            with fork:
                assert fork.files.read("note") == "three"
                info = fork.get_info()
                assert (info.template_id, info.metadata) == ("disk", metadata)

        assert source.pause(mode="filesystem")
        assert source.connect().files.read("note") == "three"
        source.commands.run("sleep 600", background=True, timeout=0).disconnect()
        assert source.pause()
        assert source.connect(on_resume="reboot").commands.list() == []

    assert Template.exists(name)
    with Sandbox.create(snapshot.snapshot_id, metadata={"own": "yes"}, envs={"A": "b"}) as restored:
        assert Sandbox.delete_snapshot(snapshot.snapshot_id)
        assert restored.commands.run("cat note; echo $A").stdout == "twob\n"
        info = restored.get_info()
        assert (info.template_id, info.metadata) == (name, {"own": "yes"})
    assert not Sandbox.delete_snapshot(snapshot.snapshot_id)
    assert not Template.exists(name)


def test_volumes():
    volume = Volume.create(f"v{uuid4().hex}")
    assert volume.volume_id in [info.volume_id for info in Volume.list()]
    content = bytes(range(256)) * 4096
    written = volume.write_file("/a/data", content, mode=0o600)
    assert (written.path, written.size, written.mode) == ("/a/data", len(content), 0o600)
    assert volume.read_file("/a/data", format="bytes") == content
    volume.make_dir("/b/c", force=True)
    assert [entry.path for entry in volume.list("/", depth=2)] == ["/a", "/a/data", "/b", "/b/c"]
    assert volume.update_metadata("/a/data", uid=1000, mode=0o640).mode == 0o640
    volume.remove("/b")
    assert not volume.exists("/b")
    with pytest.raises(Exception, match="force"):
        volume.write_file("/a/data", "lost", force=False)
    with pytest.raises(Exception, match="chown failed"):
        volume.update_metadata("/a/data", uid=0)

    with Sandbox.create(volume_mounts={"/data": volume}) as sandbox:
        assert sandbox.get_info().volume_mounts == [{"name": volume.name, "path": "/data"}]
        script = "wc -c < a/data; echo hi > note; ln -s /etc link"
        assert sandbox.commands.run(script, cwd="/data").stdout == f"{len(content)}\n"
        assert Volume.connect(volume.volume_id).read_file("note") == "hi\n"
        assert volume.get_info("/link").target == "/etc"
        for outside in ["/link/passwd", "/../etc/passwd"]:
            with pytest.raises(Exception, match="path: must"):
                volume.read_file(outside)
        with pytest.raises(Exception, match="409"):
            Sandbox.create(volume_mounts={"/data": volume})
        with pytest.raises(Exception, match="409"):
            Volume.destroy(volume.volume_id)
    assert Volume.destroy(volume.volume_id)
    assert not Volume.destroy(volume.volume_id)


def test_network_rules():
    with Sandbox.create(allow_internet_access=False, network={"allow_out": ["192.0.2.1"]}) as sandbox:
        assert sandbox.get_info().network["allow_out"] == ["192.0.2.1/32"]
        sandbox.update_network({"deny_out": []})
        assert "allow_out" not in sandbox.get_info().network


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: Sandbox.create("missing"), "sandkeeper template create missing"),
        (lambda: Sandbox.create("Not/A Label"), "sandkeeper template create NAME"),
        (lambda: Sandbox.create(metadata={"sandkeeper/public-ports": "80"}), "metadata: .* is reserved"),
        (lambda: Sandbox.create(metadata={"long": "x" * 257}), "metadata: .*256"),
        (lambda: Sandbox.create(network={"allow_public_traffic": True}), "sandkeeper/public-ports"),
        (lambda: Sandbox.delete_snapshot("base"), "sandkeeper template delete"),
    ],
)
def test_errors_say_what_to_do(call, message):
    with pytest.raises(Exception, match=message):
        call()


async def test_the_asynchronous_sdk():
    metadata = {"run": uuid4().hex}
    source = await AsyncSandbox.create("disk", metadata=metadata)
    await source.files.write("note", "kept")
    await source.set_timeout(600)
    assert await source.pause()
    (info,) = await AsyncSandbox.list(SandboxQuery(metadata=metadata)).next_items()
    assert (info.sandbox_id, info.state) == (source.sandbox_id, SandboxState.PAUSED)
    source = await AsyncSandbox.connect(source.sandbox_id)
    snapshot = await source.create_snapshot()
    assert await source.kill()
    async with await AsyncSandbox.create(snapshot.snapshot_id) as restored:
        assert (await restored.commands.run("cat note")).stdout == "kept"
    assert await AsyncSandbox.delete_snapshot(snapshot.snapshot_id)

    volume = await AsyncVolume.create(f"v{uuid4().hex}")
    async with await AsyncSandbox.create(volume_mounts={"/data": volume}) as sandbox:
        await sandbox.files.write("/data/note", "shared")
    assert await volume.read_file("/note") == "shared"
    assert await AsyncVolume.destroy(volume.volume_id)
