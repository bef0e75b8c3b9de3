"""The fixtures and steps that the tests of the console share. PYTEST_DONT_REWRITE"""

import os
import re
import shutil
import signal
import subprocess

import pytest
from playwright.sync_api import expect, sync_playwright

URL = os.environ["E2B_API_URL"]
MARKUP = "<img src=x onerror=alert(1)>"
QUIET = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]

expect.set_options(timeout=60_000)


def cli(line, script=None):
    command = [os.environ["SANDKEEPER_TEST_BINARY"], *line.split(" ")]
    command += ["--", "sh", "-c", script] if script else []
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout.strip()


@pytest.fixture(scope="module")
def browser():
    chromium = shutil.which("chromium") or shutil.which("chromium-browser")
    assert chromium, "chromium is not on PATH"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=QUIET)


@pytest.fixture
def errors():
    """What the page has logged as an error. A test removes the entries that it expects."""
    logged = []
    yield logged
    assert logged == [], logged


@pytest.fixture
def page(browser, errors):
    page = browser.new_page()
    page.set_default_timeout(60_000)
    page.on("console", lambda message: message.type == "error" and errors.append(message.text))
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("dialog", lambda dialog: errors.append(f"a script ran: {dialog.message}"))
    yield page
    page.close()


def sign_in(page, token):
    page.goto(f"{URL}/#token={token}")
    expect(page.get_by_label("Connection")).to_have_text("Live")


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def click(page, name, role="button"):
    page.get_by_role(role, name=name, exact=True).click()


def names(page):
    return page.locator("tbody td:first-child")


def kill(name):
    pids = dict(entry.split("=") for entry in os.environ["SANDKEEPER_TEST_PIDS"].split(","))
    os.kill(int(pids[name]), signal.SIGKILL)


def forgive(errors, pattern):
    errors[:] = [error for error in errors if not re.search(pattern, error)]
