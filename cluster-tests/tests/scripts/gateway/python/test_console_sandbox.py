"""A sandbox's page and the page of tokens in headless Chromium, against containers and three control nodes.

The tests share one cluster. The last one kills its leader.
"""

import os
import random
import re

import pytest
import requests
from console_harness import MARKUP, URL, cli, click, forgive, kill, names, region, sign_in
from e2b import CommandExitException, Sandbox
from playwright.sync_api import expect
from sandbox_helpers import eventually

pytest_plugins = ["console_harness"]

TOKEN = os.environ["E2B_API_KEY"]


@pytest.fixture(autouse=True)
def no_url_has_a_token_or_another_host(page):
    urls = []
    page.context.on("request", lambda request: urls.append(request.url))
    yield
    own = rf"(blob:)?{URL}/|http://[\w-]+\.localhost:"
    assert [url for url in urls if re.search("sk[a-z]_", url) or not re.match(own, url)] == []


@pytest.fixture
def box(page):
    """A running sandbox whose page is open."""
    with Sandbox.create(timeout=1800) as sandbox:
        sign_in(page, TOKEN)
        page.goto(f"{URL}/#/sandboxes/{sandbox.sandbox_id}")
        yield sandbox
        page.close()


def open_terminal(page):
    click(page, "Terminal", "tab")
    screen = page.locator(".xterm-rows")
    expect(screen).to_contain_text("$")
    return screen


def get(path, token):
    return requests.get(f"{URL}/v1/{path}", headers={"X-API-KEY": token}, timeout=60)


def test_an_empty_console_shows_a_command_that_works(page):
    sign_in(page, TOKEN)
    command = region(page, "Run your first sandbox").locator("pre")
    expect(command).to_contain_text("--template")
    cli(command.inner_text().removeprefix("sandkeeper "))
    expect(command).to_be_hidden()


def test_a_failed_command_is_found_after_the_sandbox_has_ended(page, errors):
    with Sandbox.create() as sandbox:
        sandbox.files.write("check.sh", f"seq 200000; echo '{MARKUP}'; exit 3")
        with pytest.raises(CommandExitException):
            sandbox.commands.run("sh check.sh")
        sandbox.commands.run(f"echo '{MARKUP}'")
        sandbox.files.read("check.sh")
        sign_in(page, TOKEN)
        click(page, "Sandboxes", "link")
        expect(page.get_by_role("cell", name=sandbox.sandbox_id)).to_be_visible()
    page.get_by_label("Name", exact=True).fill(sandbox.sandbox_id)
    region(page, "Recently ended").get_by_role("link").click()
    expect(page.locator(".title .badge")).to_have_text("Gone")
    entries = page.get_by_role("tabpanel").locator("details")
    expect(entries).to_contain_text(["Download", MARKUP, "sh check.sh", "Upload"])
    page.get_by_label("Only failures").check()
    expect(entries).to_have_count(1)
    expect(entries).to_contain_text("Exit code 3")
    expect(entries.get_by_text(f"200000 {MARKUP}")).to_be_visible()
    expect(page.locator("main img")).to_have_count(0)
    expect(region(page, "Logs")).to_contain_text("No log is kept")
    forgive(errors, "status of 404")


def test_files_are_uploaded_and_downloaded(page, box):
    name, content = f"{MARKUP} é&#+%.bin", random.Random(1).randbytes(3 << 20)
    box.files.write(f"data/{name}", "old")
    click(page, "Files", "tab")
    click(page, "data/")
    expect(page.get_by_role("row", name=name)).to_contain_text("3 B")
    with page.expect_file_chooser() as chooser:
        click(page, "Upload")
    chooser.value.set_files({"name": name, "mimeType": "text/html", "buffer": content})
    click(page.get_by_role("alertdialog"), "Replace")
    expect(page.get_by_role("row", name=name)).to_contain_text("3 MiB")
    assert box.files.read(f"data/{name}", format="bytes") == content
    with page.expect_download() as download:
        click(page, name)
    assert download.value.path().read_bytes() == content
    click(page, "Up")
    expect(page.get_by_label("Path")).to_have_value("/home/user")


def test_a_flood_and_a_huge_directory_leave_the_page_usable(page, box):
    screen = open_terminal(page)
    page.keyboard.type("yes flood-$((1 + 1))\n")
    expect(screen).to_contain_text("flood-2")
    box.commands.run("seq 100000 | xargs touch", timeout=600)
    click(page, "Files", "tab")
    panel = page.get_by_role("tabpanel")
    expect(panel).to_contain_text("of 100,000")
    expect(names(panel)).to_have_count(25)
    panel.get_by_label("Search").fill("99999")
    expect(names(panel)).to_have_text(["99999"])
    click(page, "Terminal", "tab")
    page.keyboard.press("Control+c")
    expect(screen).to_contain_text("$")
    page.keyboard.type("exit 4\n")
    expect(panel).to_contain_text("exited with code 4")


def test_the_shell_survives_a_reload_and_a_closed_tab(browser, box):
    context = browser.new_context()
    context.set_default_timeout(60_000)

    def open_tab():
        page = context.new_page()
        sign_in(page, TOKEN)
        page.goto(f"{URL}/#/sandboxes/{box.sandbox_id}")
        return page, open_terminal(page)

    def run(page, line, expected):
        page.keyboard.type(f"{line}\n")
        expect(page.locator(".xterm-rows")).to_contain_text(expected)

    page, screen = open_tab()
    # The terminal responds to this query with input. It must not do so again when the output is replayed.
    run(page, r"x=first; printf '\e[6n'; read -rsdR; echo asked-$x; read y; echo got-$y-$x", "asked-first")
    page.reload()
    expect(screen).to_contain_text("asked-first")
    run(page, "typed", "got-typed-first")
    page.goto("about:blank")
    page.close()

    page, _ = open_tab()
    run(page, "echo again-$x", "again-first")
    assert len(box.commands.list()) == 1
    # A headless tab is always visible, and would keep its share of the browser's six connections.
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
    page.dispatch_event("body", "visibilitychange")
    second, _ = open_tab()
    run(second, "echo second-${x:-new}", "second-new")

    # A restart of the sandbox has ended the shell that this page leaves.
    second.goto("about:blank")
    cli(f"update --id {box.sandbox_id} --env x=restarted --wait")
    run(open_tab()[0], "echo third-$x", "third-restarted")
    context.close()


def test_the_keyboard_leaves_the_terminal(page, box):
    open_terminal(page)
    terminal = page.get_by_label("Terminal input")
    page.keyboard.press("Tab")
    expect(terminal).to_be_focused()
    page.keyboard.press("Shift+Escape")
    expect(page.get_by_text("Shift+Esc leaves the terminal.")).to_be_focused()
    page.keyboard.press("Shift+Tab")
    expect(page.get_by_role("tab", name="Processes")).to_be_focused()
    for key in ["Shift+Tab", "Shift+Tab", "Enter"]:
        page.keyboard.press(key)
    expect(terminal).to_be_focused()


def test_graphs_previews_and_processes(page, box):
    expect(region(page, "Resource usage").locator("figcaption")).to_have_text(
        [re.compile(r"CPUs\d"), re.compile(r"Memory in MiB[\d.,]+ [KM]iB")]
    )
    box.files.write("index.html", "<h1>It works</h1>")
    box.commands.run("httpd -f -p 8000", background=True, timeout=0)
    box.commands.run("until wget -qO- 127.0.0.1:8000; do sleep 0.1; done")
    page.get_by_label("Port").fill("8000")
    with page.context.expect_page() as opened:
        click(page, "Open")
    expect(opened.value.get_by_role("heading")).to_have_text("It works")
    assert opened.value.evaluate("() => [window.opener, location.pathname]") == [None, "/"]
    opened.value.close()

    click(page, "Processes", "tab")
    server = page.get_by_role("row", name="httpd")
    click(server, "Kill")
    click(page.get_by_role("alertdialog"), "Kill")
    eventually(lambda: box.commands.list() == [])
    click(page, "Refresh")
    expect(server).to_contain_text("Exit code 137")


def test_create_suspend_resume_and_fork(page, errors):
    sign_in(page, TOKEN)
    click(page, "Sandboxes", "link")
    click(page, "New sandbox")
    dialog, phase = page.get_by_role("dialog"), page.locator(".title .badge")
    dialog.get_by_label("Name").fill("Not a name")
    click(dialog, "Create")
    expect(dialog.get_by_role("alert")).to_contain_text("Name")
    dialog.get_by_label("Name").fill("work")
    click(dialog, "Create")
    screen = open_terminal(page)
    page.keyboard.type("x=$((6 * 7)); echo ready-$x\n")
    expect(screen).to_contain_text("ready-42")
    click(page, "Suspend")
    expect(phase).to_have_text("Suspended")
    click(page, "Resume")
    page.locator(".screen").click()
    page.keyboard.type("echo $x > kept; echo saved-$x\n")
    expect(screen).to_contain_text("saved-42")
    click(page, "Fork")
    click(dialog, "Fork")
    expect(page.get_by_role("heading", level=1)).to_contain_text("work-fork")
    expect(phase).to_have_text("Running")
    assert cli("exec work-fork", "cat kept") == "42"
    # Leaving the page has hung up.
    eventually(lambda: get("sandboxes/work/processes", TOKEN).json()["processes"][0]["exit_code"] == 129)
    forgive(errors, "status of 40[09]")


def test_an_admin_manages_tokens_and_a_viewer_sees_no_output(page, box):
    expect(page.get_by_role("navigation")).not_to_contain_text("Tokens")
    admin = cli("token create admin --role admin")
    sign_in(page, admin)
    click(page, "Tokens", "link")
    click(page, "New token")
    page.get_by_label("Name", exact=True).fill("auditor")
    page.get_by_label("Role").select_option("viewer")
    click(page, "Create")
    viewer = region(page, "Token auditor").locator("pre").inner_text()

    sign_in(page, viewer)
    expect(page.get_by_role("banner")).to_contain_text("viewer in default")
    page.goto(f"{URL}/#/sandboxes/{box.sandbox_id}")
    expect(region(page, "Logs")).to_contain_text("A viewer cannot")
    expect(page.locator("main button")).to_have_count(0)
    for path in [f"sandboxes/{box.sandbox_id}/activity", "tokens"]:
        assert get(path, viewer).status_code == 403

    sign_in(page, admin)
    click(page, "Tokens", "link")
    click(page.get_by_role("row", name="auditor"), "Revoke")
    click(page.get_by_role("alertdialog"), "Revoke")
    expect(page.get_by_role("row", name="auditor")).to_have_count(0)
    eventually(lambda: get("whoami", viewer).status_code == 401)


def test_vi_edits_a_file_while_the_leader_is_killed(page, box, errors):
    members = get("cluster", cli("token create operator --role operator")).json()["members"]
    screen = open_terminal(page)
    page.keyboard.type("vi notes\n")
    expect(screen).to_contain_text("notes 1/1")
    page.keyboard.type("ibefore the kill\n")
    kill(next(member["name"] for member in members if member["state"] == "leader"))
    page.keyboard.type("and after it")
    expect(screen).to_contain_text("and after it")
    page.keyboard.press("Escape")
    expect(screen).to_contain_text("- notes [Modified]")
    page.keyboard.type(":wq\n")
    expect(screen).to_contain_text("$ vi notes")
    assert box.files.read("notes") == "before the kill\nand after it\n"
    page.close()
    forgive(errors, "Failed to load resource")
