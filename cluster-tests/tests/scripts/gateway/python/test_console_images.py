"""The console's templates, images, builds and volumes, against one `oci` agent."""

import os
import re
from concurrent.futures import ThreadPoolExecutor

import requests
from console_harness import MARKUP, URL, cli, click, names, region, sign_in
from playwright.sync_api import expect

pytest_plugins = ["console_harness"]

TOKEN = os.environ["E2B_API_KEY"]
IMAGE = os.environ["SANDKEEPER_TEST_IMAGE"]


def api(method, path, **body):
    headers = {"X-API-KEY": TOKEN}
    response = requests.request(method, f"{URL}/v1/{path}", json=body or None, headers=headers, timeout=60)
    assert response.ok, response.text
    return response.text and response.json()


def open_build(page, name, command):
    request = {"dockerfile": f"FROM {IMAGE}\nRUN {command}", "images": [name], "labels": {"note": MARKUP}}
    build = api("POST", "builds", sandbox={"network": "none"}, **request)
    open_tab(page, "Builds")
    click(page, name, "link")
    return build["id"]


def open_tab(page, name):
    click(page.get_by_role("navigation"), name, "link")
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def test_builds_and_their_logs(page):
    sign_in(page, TOKEN)
    log, status = page.get_by_label("Build log"), page.locator(".title .badge")
    endless = open_build(page, "endless:1", "for i in $(seq 600); do echo tick $i; sleep 1; done")
    expect(log).to_contain_text("tick 1 tick 2 tick 3 tick 4")
    expect(status).to_have_text("Running")
    api("POST", f"builds/{endless}/cancel")
    expect(status).to_have_text("Failed")

    open_build(page, "broken:1", f"echo '{MARKUP}'; exit 3")
    expect(region(page, "Log")).to_contain_text("End of the log")
    for part in [log, page.locator(".summary"), region(page, "Details")]:
        expect(part).to_contain_text(MARKUP)
    expect(region(page, "Details")).to_contain_text("Exit code3")
    expect(page.locator("main img")).to_have_count(0)

    open_build(page, "good:1", "seq 30000")
    expect(log).to_contain_text("29999 30000")
    expect(status).to_have_text("Succeeded")
    click(region(page, "Details"), "good:1", "link")
    expect(names(page)).to_have_text(["good:1"])
    expect(page.get_by_title(api("GET", "images/good:1")["digest"])).to_be_visible()

    sign_in(page, cli("token create auditor --role viewer"))
    expect(page.get_by_role("banner")).to_contain_text("viewer")
    open_tab(page, "Builds")
    expect(names(page)).to_have_text(["good:1", "broken:1", "endless:1"])
    click(page, "broken:1", "link")
    expect(region(page, "Log")).to_contain_text("A viewer cannot")
    expect(status).to_have_text("Failed")


def test_volumes(page):
    sign_in(page, TOKEN)
    open_tab(page, "Volumes")
    expect(page.get_by_text("No volumes")).to_be_visible()
    cli("volume create hidden -n other --size 16MiB")
    cli("volume create data --size 64MiB")
    expect(page.locator("tbody tr")).to_have_text([re.compile("data.*Named.*64 MiB")])


def test_a_thousand_templates_and_images(page):
    digest = api("GET", f"images/{IMAGE.replace('/', '%2F')}")["digest"]

    def create(name):
        api("PUT", f"images/{name}", digest=digest)
        api("POST", "templates", name=name, spec={"image": name, "command": [":pause"]})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(create, (f"task-{number:03}" for number in range(1000))))
    page.set_viewport_size({"width": 360, "height": 740})
    sign_in(page, TOKEN)
    expect(region(page, "Templates")).to_contain_text("990 more")
    for tab in ["Templates", "Images"]:
        open_tab(page, tab)
        page.get_by_label("Search").fill("task-")
        expect(page.get_by_text("1–25 of 1,000")).to_be_visible()
        click(page, "Next")
        expect(names(page).first).to_contain_text("task-025")
        assert page.evaluate("() => document.documentElement.scrollWidth") <= 360
        page.get_by_label("Search").fill("task-999")
        page.reload()
        expect(names(page)).to_have_text([re.compile("^task-999")])
