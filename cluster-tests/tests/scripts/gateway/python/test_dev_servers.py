"""Vite and JupyterLab with their default settings, in Chromium, under a domain that is not local."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from console_harness import QUIET, cli
from playwright.sync_api import expect, sync_playwright
from sandbox_helpers import eventually

DOMAIN = os.environ["SANDKEEPER_TEST_DOMAIN"]
VITE_PORT, JUPYTER_PORT = os.environ["SANDKEEPER_TEST_PORTS"].split(",")
VITE = Path(__file__).parent.parent / "node_modules/vite/bin/vite.js"
# Resolves to whether the WebSocket has opened.
OPEN_SOCKET = """url => new Promise((resolve) => {
    const socket = new WebSocket(url);
    socket.onopen = () => resolve(true);
    socket.onerror = () => resolve(false);
})"""


@pytest.fixture
def page():
    """Its browser resolves no name outside of the gateway's domain."""
    rules = f"--host-resolver-rules=MAP *.{DOMAIN} 127.0.0.1, MAP * ~NOTFOUND"
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=[*QUIET, rules])
        context = browser.new_context()
        context.set_default_timeout(120_000)
        yield context.new_page()


def serve(name, port, script, flags=""):
    """Starts a server in a new sandbox, and returns its link."""
    cli(f"create {name} --mode strong --grace 0s --port {port}{flags}", script)
    link = cli(f"preview {name} {port}")
    assert f".{DOMAIN}:" in link
    return link


def opens_with(page, link, status):
    eventually(lambda: page.goto(link).status == status)


def test_vite_reloads_a_changed_file(page, tmp_path):
    (tmp_path / "index.html").write_text('<h1></h1><script type="module" src="/main.js"></script>')
    script = tmp_path / "main.js"
    script.write_text('document.querySelector("h1").textContent = "first";')
    vite = f"exec {shutil.which('node')} {VITE} {tmp_path} --port {VITE_PORT}"
    link = serve("vite", VITE_PORT, vite)
    opens_with(page, link, 403)
    expect(page.locator("body")).to_contain_text("Blocked request")

    connections = []
    page.on("console", lambda message: "[vite] connected" in message.text and connections.append(message))
    cli("update vite --preview-host localhost")
    opens_with(page, link, 200)
    expect(page.get_by_role("heading")).to_have_text("first")
    eventually(lambda: page.title() is not None and connections)
    script.write_text(script.read_text().replace("first", "second"))
    expect(page.get_by_role("heading")).to_have_text("second")

    cli("update vite --no-preview-host")
    opens_with(page, link, 403)


def test_jupyterlab_runs_a_cell_and_refuses_another_origin(page, tmp_path):
    # These settings keep it from fetching news, and change none of its checks.
    offline = (
        "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate --LabApp.news_url=None "
        "--LabApp.extension_manager=readonly"
    )
    lab = f"{sys.executable} -m jupyterlab --no-browser --allow-root --port {JUPYTER_PORT} {offline}"
    script = f"cd {tmp_path} && HOME={tmp_path} JUPYTER_TOKEN=secret exec {lab}"
    link = serve("lab", JUPYTER_PORT, script, f" --preview-host localhost --public-port {JUPYTER_PORT}")
    opens_with(page, f"{link}&token=secret", 200)
    page.locator(".jp-LauncherCard[data-category=Notebook]").first.click()
    expect(page.get_by_text("| Idle")).to_be_visible(timeout=120_000)
    page.locator(".jp-Notebook .cm-content").first.fill("6 * 7")
    page.keyboard.press("Shift+Enter")
    expect(page.locator(".jp-OutputArea-output")).to_have_text("42")

    # The port is public, so only Jupyter itself keeps the page of another preview from using its cookie.
    host = link.split("/")[2]
    events = f"ws://{host}/api/events/subscribe"
    assert page.evaluate(OPEN_SOCKET, events)
    other = page.context.new_page()
    other.goto(f"http://1-{host.split('-', 1)[1]}/")
    assert not other.evaluate(OPEN_SOCKET, events)
    eventually(lambda: "Blocking Cross Origin" in cli("logs lab"))
