"""Reservations and devices in the console, against one agent with two GPUs and two disks."""

import os

import pytest
from console_harness import URL, cli, click, region, sign_in
from playwright.sync_api import expect

pytest_plugins = ["console_harness"]

FIRST_GPU = "nvidia.com/gpu=GPU-5c89852c-d268-c3f3-1b07-005d5ae1dc3f"


@pytest.fixture(scope="module")
def admin():
    """Creates an overcommitted sandbox with a GPU, and returns an admin's token."""
    cli("quota set --cpu-overcommit 20 --memory-overcommit 1.5 --devices 3")
    flags = f"--image {os.environ['SANDKEEPER_TEST_IMAGE']} --cpu 1 --memory 96MiB --gpus 1"
    cli(f"create train --mode strong {flags}", "exec sleep 600")
    return cli("token create admin --role admin")


def test_the_overview_counts_reservations_and_leads_to_a_holder(page, admin):
    sign_in(page, admin)
    agents = region(page, "Agents")
    expect(agents).to_contain_text("Reserved of total")
    expect(agents.get_by_role("meter", name="CPUs of a0")).to_have_attribute("value", "50")
    expect(agents.get_by_role("meter", name="Devices of a0")).to_have_attribute("aria-valuetext", "1 / 4")
    devices = region(page, "Devices")
    expect(devices.locator(".badge")).to_have_text(["Held", "Free", "Free", "Free"])

    click(devices, "default/train", "link")
    for name, text in {
        "CPUs": "1 · reserves 0.05",
        "Memory": "96 MiB · reserves 64 MiB",
        "Assigned devices": FIRST_GPU,
    }.items():
        expect(page.locator(f'[data-key="{name}"] dd')).to_have_text(text)
    expect(page.get_by_text(f"on a0 with {FIRST_GPU}")).to_be_visible()


def test_a_namespace_shows_its_ratios_and_counts_limits(page, admin):
    sign_in(page, os.environ["E2B_API_KEY"])
    click(page, "Namespaces", "link")
    expect(page.locator("tbody td")).to_contain_text(["default", "96 MiB", "1 of 3", "20×", "1.5×"])


def test_an_admin_gives_the_grant(page, admin):
    sign_in(page, admin)
    page.goto(f"{URL}/#/tokens")
    click(page, "New token")
    page.get_by_label("Name", exact=True).fill("trainer")
    page.get_by_label("May use devices").check()
    click(page, "Create")
    expect(page.get_by_role("row").filter(has_text="trainer")).to_contain_text("devices")
