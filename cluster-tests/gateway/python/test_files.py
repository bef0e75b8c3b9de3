"""Files and watches through E2B's Python SDK, and `/files` without an SDK."""

import asyncio
import gzip
import io
import os
import random
import socket
import time
import urllib.parse

import httpx
import pytest
from e2b import (
    AsyncSandbox,
    AuthenticationException,
    FileNotFoundException,
    FilesystemEventType,
    FileType,
    InvalidArgumentException,
    NotEnoughSpaceException,
    Sandbox,
    SandboxException,
)

GATEWAYS = os.environ["SANDKEEPER_TEST_GATEWAYS"].split(",")
# Larger than what a download reads ahead, and than the window of an upload.
DATA = random.Random(1).randbytes(1_200_000)
TIMEOUT = 60


@pytest.fixture(scope="module")
def sandbox():
    created = Sandbox.create("disk", timeout=600)
    yield created
    created.kill()


@pytest.fixture(scope="module")
def envd(sandbox):
    headers = {"E2b-Sandbox-Id": sandbox.sandbox_id, "X-Access-Token": sandbox._envd_access_token}
    with httpx.Client(base_url=GATEWAYS[0], headers=headers, timeout=TIMEOUT) as client:
        yield client


def test_every_form_of_upload_and_download_keeps_the_content(sandbox):
    files = sandbox.files
    for options in [{}, {"use_octet_stream": True}, {"gzip": True}]:
        written = files.write("forms/data", DATA, **options)
        assert (written.path, written.type) == ("/home/user/forms/data", FileType.FILE)
        assert files.read("forms/data", format="bytes", gzip="gzip" in options) == DATA
    files.write("~/forms/data", io.BytesIO(DATA[1:]))
    assert b"".join(files.read("/home/user/forms/data", format="stream")) == DATA[1:]

    names = ["empty", 'a "b"; \\ é', "~c"]
    written = files.write_files([{"path": name, "data": "x" * size} for size, name in enumerate(names)])
    assert [file.name for file in written] == names
    assert [files.read(name) for name in names] == ["", "x", "xx"]
    assert files.read("/proc/version").startswith("Linux")


def test_entries_are_described_moved_and_removed(sandbox):
    files = sandbox.files
    assert files.make_dir("tree/a") and not files.make_dir("tree/a")
    assert files.write("tree/a/file", "text", metadata={"Author": "me"}).metadata == {"author": "me"}
    sandbox.commands.run("ln -s a/file tree/link; ln -s nothing tree/broken")
    listed = {entry.name: entry for entry in files.list("tree", depth=2)}
    assert list(listed) == ["a", "file", "broken", "link"]
    file, link = listed["file"], listed["link"]
    assert (file.size, file.mode, file.permissions, file.owner) == (4, 0o644, "-rw-r--r--", "user")
    assert abs(file.modified_time.timestamp() - time.time()) < 3600
    assert (link.type, link.symlink_target_type) == (FileType.SYMLINK, FileType.FILE)
    assert (link.symlink_target, listed["broken"].symlink_target) == (file.path, "nothing")

    assert files.rename("tree/a/file", "tree/b/moved").metadata == {"author": "me"}
    # Root overwrites by a rename, and a user without the directory's permission in place.
    for user, mode in [("root", 755), ("user", 555)]:
        files.write("tree/b/moved", "old", metadata={"stale": "yes"})
        sandbox.commands.run(f"chmod {mode} tree/b")
        files.write("/home/user/tree/b/moved", "new", user=user, metadata={"by": user})
        info = files.get_info("tree/b/moved")
        assert (info.metadata, info.owner) == ({"by": user}, "user")
    assert not files.exists("tree/b/moved/below")
    for _ in range(2):
        files.remove("/home/user/tree", user="root")
    assert not files.exists("tree")


def test_errors_become_the_sdks_exceptions(sandbox):
    files = sandbox.files
    files.write("plain", "text", metadata={"k" * 246: ""})
    for exception, message, call in [
        (FileNotFoundException, "no such file", lambda: files.read("missing")),
        (FileNotFoundException, "no such file", lambda: files.list("missing")),
        (FileNotFoundException, "no such file", lambda: files.rename("missing", "other")),
        (FileNotFoundException, "no such file", lambda: files.watch_dir("missing")),
        (InvalidArgumentException, "is a directory", lambda: files.read("/tmp")),
        (InvalidArgumentException, "not a directory", lambda: files.list("plain")),
        (InvalidArgumentException, "not a directory", lambda: files.make_dir("plain")),
        (InvalidArgumentException, "not a directory", lambda: files.watch_dir("plain")),
        (InvalidArgumentException, "must not be empty", lambda: files.remove("")),
        (
            InvalidArgumentException,
            "4096 bytes",
            lambda: files.write("plain", "", metadata={"a": "b" * 4096}),
        ),
        (InvalidArgumentException, "250 bytes", lambda: files.write("plain", "", metadata={"k" * 247: ""})),
        (AuthenticationException, "nobody", lambda: files.exists("plain", user="nobody")),
        (AuthenticationException, "nobody", lambda: files.read("plain", user="nobody")),
        (SandboxException, "permission denied", lambda: files.write("/etc/passwd", DATA * 8)),
    ]:
        with pytest.raises(exception, match=message):
            call()
    assert files.read("plain") == "text"


def test_a_full_disk_keeps_the_old_file(sandbox):
    sandbox.files.write("full/file", "old")
    sandbox.commands.run("dd if=/dev/zero of=full/filler bs=1M count=100; true")
    with pytest.raises(NotEnoughSpaceException):
        sandbox.files.write("full/file", DATA * 4)
    assert sandbox.files.read("full/file") == "old"
    sandbox.files.remove("full")


def test_a_watcher_is_polled_through_any_gateway(sandbox):
    assert len(GATEWAYS) > 1
    other = Sandbox.connect(sandbox.sandbox_id, sandbox_url=GATEWAYS[1])
    files = sandbox.files
    files.make_dir("polled/sub")
    here = files.watch_dir("polled", recursive=True, include_entry=True)
    there = other.files.watch_dir("polled")
    there.stop()
    there._watcher_id, there._closed = here._watcher_id, False

    files.write("polled/sub/file", "text")
    events = there.get_new_events()
    assert [event.type.value for event in events] == ["create", "chmod", "write"]
    assert {(event.name, event.entry.size) for event in events} == {("sub/file", 4)}
    assert here.get_new_events() == []
    files.rename("polled/sub/file", "polled/moved")
    files.remove("polled/moved")
    changes = [(event.type.value, event.name) for event in here.get_new_events()]
    assert changes == [("rename", "sub/file"), ("create", "moved"), ("remove", "moved")]

    sandbox.commands.run("cd polled; for ((i = 0; i < 4200; i++)); do echo >> a; echo >> b; done")
    with pytest.raises(SandboxException, match="events were lost"):
        here.get_new_events()
    there.stop()
    with pytest.raises(SandboxException, match="does not exist"):
        here.get_new_events()

    sandbox.commands.run("mkdir -m 700 /private", user="root")
    with pytest.raises(SandboxException, match="permission denied"):
        files.watch_dir("/private")
    files.watch_dir("/private", user="root").stop()


async def test_the_async_sdk_transfers_and_watches(sandbox):
    files = (await AsyncSandbox.connect(sandbox.sandbox_id)).files
    events = asyncio.Queue()
    await files.make_dir("streamed")
    watch = await files.watch_dir("streamed", events.put_nowait, include_entry=True)
    await files.write("streamed/file", DATA, gzip=True)
    while (event := await asyncio.wait_for(events.get(), TIMEOUT)).type != FilesystemEventType.WRITE:
        pass
    assert (event.name, event.entry.size) == ("file", len(DATA))
    await watch.stop()
    assert await files.read("streamed/file", format="bytes") == DATA
    with pytest.raises(FileNotFoundException):
        await files.watch_dir("missing", events.put_nowait)


def test_an_idle_watch_gets_keepalives_until_its_timeout(envd):
    headers = {
        "Content-Type": "application/connect+json",
        "Keepalive-Ping-Interval": "1",
        "Connect-Timeout-Ms": "600000",
    }
    route, body = "/filesystem.Filesystem/WatchDir", b'\0\0\0\0\x0f{"path":"/etc"}'
    with envd.stream("POST", route, headers=headers, content=body) as response:
        assert any(b'{"keepalive":{}}' in chunk for chunk in response.iter_bytes())
    ended = envd.post(route, headers=headers | {"Connect-Timeout-Ms": "1"}, content=body)
    assert b"deadline_exceeded" in ended.content


def test_an_incomplete_upload_leaves_the_old_file(sandbox, envd):
    sandbox.files.write("kept/file", "old")
    part = b'--B\r\nContent-Disposition: form-data; name="file"\r\n\r\nnew'
    for headers, body, message in [
        ({"Content-Encoding": "gzip"}, gzip.compress(b"new")[:-1], "not valid gzip"),
        ({"Content-Encoding": "br"}, b"new", "Content-Encoding"),
        ({"Content-Type": "text/plain"}, b"new", "Content-Type"),
        ({"Content-Type": "multipart/form-data"}, part, "boundary"),
        ({"Content-Type": "multipart/form-data; boundary=B"}, part, "multipart"),
    ]:
        headers = {"Content-Type": "application/octet-stream"} | headers
        error = envd.post("/files?path=kept/file", headers=headers, content=body).json()
        assert error["code"] == 400 and message in error["message"]

    address = urllib.parse.urlsplit(GATEWAYS[0])
    with socket.create_connection((address.hostname, address.port), TIMEOUT) as connection:
        head = "".join(f"{name}: {value}\r\n" for name, value in envd.headers.items())
        head += "Host: x\r\nContent-Type: application/octet-stream\r\nContent-Length: 4\r\n"
        connection.sendall(f"POST /files?path=kept/file HTTP/1.1\r\n{head}\r\nnew".encode())
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.recv(100)
    assert sandbox.files.read("kept/file") == "old"


def test_a_download_is_no_page_and_fails_visibly(sandbox, envd):
    sandbox.files.write("<a>.html", "<script></script>")
    headers = envd.get("/files", params={"path": "<a>.html"}).headers
    assert headers["content-type"] == "application/octet-stream"
    assert headers["content-disposition"] == "attachment; filename*=UTF-8''%3Ca%3E.html"
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["content-security-policy"].startswith("sandbox")

    for coding in ["identity", "gzip"]:
        sandbox.commands.run("truncate -s 1024G shrinks")
        with envd.stream("GET", "/files?path=shrinks", headers={"Accept-Encoding": coding}) as response:
            assert response.headers.get("content-encoding", "identity") == coding
            sandbox.commands.run("truncate -s 0 shrinks")
            with pytest.raises(httpx.TransportError):
                for _ in response.iter_raw():
                    pass


def test_a_signed_url_allows_only_what_was_signed(sandbox):
    host = {"Host": sandbox.get_host(49983)}
    upload, download = sandbox.upload_url("signed"), sandbox.download_url("signed", "user", 600)
    form = {"file": ("other", b"text")}
    written = httpx.post(upload, headers=host, files=form, timeout=TIMEOUT).json()
    assert written == [{"name": "signed", "path": "/home/user/signed", "type": "file"}]
    assert httpx.get(download, headers=host, timeout=TIMEOUT).text == "text"
    assert httpx.post(download, headers=host, files=form, timeout=TIMEOUT).status_code == 401
    for url in [
        upload,
        download.replace("path=signed", "path=plain"),
        download.replace("username=user", "username=root"),
        download.replace("signature_expiration=", "signature_expiration=1"),
        download.split("&signature")[0],
    ]:
        assert httpx.get(url, headers=host, timeout=TIMEOUT).status_code == 401
    expired = httpx.get(sandbox.download_url("signed", None, -5), headers=host, timeout=TIMEOUT)
    assert expired.json() == {"code": 401, "message": "signature is already expired"}
    assert "names no sandbox" in httpx.get(download, timeout=TIMEOUT).json()["message"]
