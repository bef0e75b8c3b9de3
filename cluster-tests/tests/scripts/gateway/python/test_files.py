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
    # An overwritten file keeps its owner, but not its metadata.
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


def test_calls_have_roots_permissions_and_the_user_owns_what_is_new(sandbox):
    files = sandbox.files
    assert files.make_dir("/workspace")
    files.write_files([{"path": path, "data": "new"} for path in ["/top", "/app/src/main", "/etc/new"]])
    files.rename("/top", "/moved/top")
    created = ["/workspace", "/app", "/app/src", "/app/src/main", "/etc/new", "/moved", "/moved/top"]
    assert {(info.owner, info.group) for info in map(files.get_info, created)} == {("user", "user")}
    sandbox.commands.run("touch /workspace/file; echo more >> /app/src/main")

    sandbox.commands.run("umask 077; mkdir /closed; echo old > /closed/file", user="root")
    assert (files.read("/closed/file"), len(files.list("/closed"))) == ("old\n", 1)
    files.write("/closed/file", "new")
    info = files.get_info("/closed/file")
    assert (info.owner, info.mode, info.size) == ("root", 0o600, 3)

    # Other interfaces keep the user's permissions.
    url = f"{GATEWAYS[0]}/v1/sandboxes/{sandbox.sandbox_id}/files?path=/closed/file"
    assert (
        httpx.get(url, headers={"X-API-KEY": os.environ["E2B_API_KEY"]}, timeout=TIMEOUT).status_code == 403
    )
    files.remove("/closed")
    assert not files.exists("/closed")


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
        (SandboxException, "read-only", lambda: files.write("/sys/file", DATA * 8)),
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
    files.watch_dir("/private").stop()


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


@pytest.mark.parametrize("by_host", [True, False])
def test_a_signed_url_allows_only_what_was_signed(sandbox, by_host):
    host = {"Host": sandbox.get_host(49983)} if by_host else {}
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
    ]:
        assert httpx.get(url, headers=host, timeout=TIMEOUT).status_code == 401
    unsigned = httpx.get(download.split("&signature")[0], headers=host, timeout=TIMEOUT)
    assert unsigned.status_code == (401 if by_host else 400)
    expired = httpx.get(sandbox.download_url("signed", None, -5), headers=host, timeout=TIMEOUT)
    assert expired.json() == {"code": 401, "message": "signature is already expired"}


def test_a_signed_url_finds_its_own_sandbox_at_every_gateway(sandbox):
    sandbox.files.write("whose", "first")
    with Sandbox.create("base") as other:
        # This is the first request for the sandbox.
        httpx.post(other.upload_url("whose"), files={"file": b"second"}, timeout=TIMEOUT).raise_for_status()
        urls = [each.download_url("whose") for each in [sandbox, other]]
        assert [httpx.get(url, timeout=TIMEOUT).text for url in urls] == ["first", "second"]
        elsewhere = urls[1].replace(GATEWAYS[0], GATEWAYS[1])
        forged = elsewhere.replace("whose", "other")
        assert "names no sandbox" in httpx.get(forged, timeout=TIMEOUT).json()["message"]
        assert httpx.get(elsewhere, timeout=TIMEOUT).text == "second"
    assert httpx.get(urls[1], timeout=TIMEOUT).status_code in (401, 502)


def test_a_range_selects_a_part(sandbox, envd):
    sandbox.files.write("ranged", DATA)
    size = len(DATA)

    def get(wanted, path="ranged", **headers):
        return envd.get("/files", params={"path": path}, headers={"Range": wanted, **headers})

    for wanted, start, end in [
        ("0-0", 0, 1),
        ("5-1000004", 5, 1_000_005),
        ("1100000-", 1_100_000, size),
        ("-7", size - 7, size),
        (f"-{size * 2}", 0, size),
        (f"{size - 1}-{2**64 - 1}", size - 1, size),
    ]:
        part = get(f"bytes={wanted}", **{"Accept-Encoding": "gzip"})
        assert (part.status_code, part.headers["content-range"]) == (206, f"bytes {start}-{end - 1}/{size}")
        assert part.content == DATA[start:end] and part.headers["content-type"] == "application/octet-stream"
    for wanted in [f"{size}-", f"{2**64 - 1}-", "-0", "9-2"]:
        outside = get(f"bytes={wanted}")
        assert (outside.status_code, outside.headers["content-range"]) == (416, f"bytes */{size}")
    for whole in [get("bytes=0-1,5-6"), get("lines=1-2"), get("bytes=0-1", **{"If-Range": '"old"'})]:
        assert (whole.status_code, whole.headers["accept-ranges"]) == (200, "bytes") and whole.content == DATA
    assert get("bytes=0-1", "/proc/version").text.startswith("Linux")
    assert get("bytes=0-1", "missing").status_code == 404
