"""The console's job queue and results, against one `oci` agent."""

import os

import requests
from console_harness import MARKUP, URL, cli, click, names, region, sign_in
from playwright.sync_api import expect

pytest_plugins = ["console_harness"]

TOKEN = os.environ["E2B_API_KEY"]


def submit(**job):
    job["image"] = os.environ["SANDKEEPER_TEST_IMAGE"]
    response = requests.post(f"{URL}/sandbox/reserve", json=job, headers={"X-API-KEY": TOKEN}, timeout=60)
    assert response.ok, response.text
    return response.json()["id"][-8:]


def open_jobs(page):
    click(page.get_by_role("navigation"), "Jobs", "link")


def test_the_queue_and_results(page):
    sign_in(page, TOKEN)
    open_jobs(page)
    expect(page.get_by_text("No jobs")).to_be_visible()
    say = f"echo '{MARKUP}'"
    judged = submit(
        command='eval "$(cat)"',
        tag=MARKUP,
        compile={"command": say},
        cases=[{"stdin": script, "expected_output": "1"} for script in ["echo 1", say, "kill -SEGV $$"]],
        checker={"command": 'cmp -s "$2" - <<E || { cat "$2" >&2; exit 1; }\n$(cat "$3")\nE'},
    )
    broken = submit(command="true", compile={"command": "echo no semicolon >&2; exit 1"})
    plain = submit(command=f"{say} | tee /tmp/out", collect=["/tmp/out"], output_limit=4)
    submit(command="sleep 600", time_limit=600)
    expect(page.locator("tbody .badge")).to_have_text(["Running", "Exited", "Compile error", "Wrong answer"])
    expect(page.locator(".totals")).to_contain_text("Waiting0 Running1")
    page.get_by_label("Search").fill("wrong answer")
    expect(names(page)).to_have_text([judged])
    expect(page.locator("tbody")).to_contain_text(f"{MARKUP}1 of 3")

    click(page, judged, "link")
    cases = region(page, "Cases")
    expect(cases.locator(".badge")).to_have_text(["Accepted", "Wrong answer", "Runtime error"])
    expect(cases).to_contain_text("Signal 11")
    cases.locator("summary", has_text=MARKUP).click()
    expect(cases.locator("pre", has_text=MARKUP)).to_be_visible()
    for name in ["Details", "Output"]:
        expect(region(page, name)).to_contain_text(MARKUP)
    expect(page.locator("main img")).to_have_count(0)
    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("() => document.documentElement.scrollWidth") <= 360

    for job, text in [(broken, "no semicolon"), (plain, f"stdout (truncated)<imgFile /tmp/out{MARKUP}")]:
        open_jobs(page)
        click(page, job, "link")
        expect(region(page, "Output")).to_contain_text(text)

    sign_in(page, cli("token create spectator --role viewer"))
    expect(page.get_by_role("banner")).to_contain_text("viewer")
    open_jobs(page)
    expect(page.locator(".totals")).to_contain_text("Running1")
    expect(page.get_by_text("A viewer cannot read jobs")).to_be_visible()
