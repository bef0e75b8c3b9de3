"""E2B's desktop SDK with the template `desktop`."""

import io
import time
from urllib.parse import urlsplit

import requests
from e2b_desktop import Sandbox
from PIL import Image
from websockets.sync.client import connect


def eventually(condition):
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.5)
    return value


def windows(desktop, name):
    return desktop.commands.run(f"xdotool search --onlyvisible --class {name} || true").stdout.split()


def test_a_program_is_seen_clicked_and_typed_into():
    with Sandbox.create(resolution=(800, 600), timeout=900) as desktop:
        assert desktop.get_screen_size() == (800, 600)
        eventually(lambda: windows(desktop, "xfce4-panel"))
        before = desktop.screenshot()
        assert Image.open(io.BytesIO(before)).size == (800, 600)

        desktop.launch("xfce4-terminal")
        (terminal,) = eventually(lambda: windows(desktop, "xfce4-terminal"))
        desktop.left_click(400, 300)
        assert desktop.get_cursor_position() == (400, 300)
        eventually(lambda: desktop.get_current_window_id() == terminal)
        desktop.write("echo typed >~/result")
        desktop.press("enter")
        eventually(lambda: desktop.files.exists("result") and desktop.files.read("result") == "typed\n")
        assert desktop.screenshot() != before

        desktop.files.write("page.html", "<title>Shown</title>")
        desktop.open("/home/user/page.html")
        eventually(lambda: any("Shown" in desktop.get_window_title(id) for id in windows(desktop, "firefox")))


def test_the_stream_reaches_a_browser():
    with Sandbox.create(network={"allow_public_traffic": True}) as desktop:
        desktop.stream.start(require_auth=True)
        url = desktop.stream.get_url(auth_key=desktop.stream.get_auth_key())
        assert "noVNC" in requests.get(url, timeout=60).text
        with connect(f"wss://{urlsplit(url).netloc}/websockify", subprotocols=["binary"]) as socket:
            assert socket.recv(60).startswith(b"RFB 003")
        desktop.stream.stop()
