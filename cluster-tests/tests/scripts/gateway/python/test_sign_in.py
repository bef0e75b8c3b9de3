"""People sign in with `oidc-provider` in Chromium."""

import contextlib
import json
import re
import subprocess
from pathlib import Path

import pytest
from console_harness import URL, browser, click, names  # noqa: F401
from e2b import Sandbox
from playwright.sync_api import expect
from sign_in_harness import CLUSTER, PORTS, PROXY_PORT, Machine, admin_machine, daemon, finish, wait_for

ISSUER = f"http://127.0.0.1:{PORTS[0]}"
PROXY = f"http://127.0.0.1:{PROXY_PORT}"
RULE = "--client-id sandkeeper --rule 'groups=eng => user namespace=default grant=process'"
SCRIPT = Path(__file__).parent.parent / "javascript/provider.mjs"


@contextlib.contextmanager
def provider(directory, *company):
    log = directory / "provider.log"
    with daemon(["node", SCRIPT, PORTS[0], f"{URL}/", *company], log):
        wait_for(lambda: "listening" in log.read_text())
        yield log


@pytest.fixture
def admin(tmp_path):
    machine = admin_machine(tmp_path / "admin")
    yield machine
    machine.run("issuer remove corp")

    # The next test needs the agent's slots.
    def sandboxes():
        return json.loads(machine.run("list -o json")).get("sandboxes", [])

    for sandbox in sandboxes():
        machine.run(f"terminate {sandbox['name']}")
    wait_for(lambda: not sandboxes())


@pytest.fixture
def new_page(browser):  # noqa: F811
    """Opens a page without cookies, which does not get the fonts that the provider has on the internet."""

    def open_page(**options):
        page = browser.new_page(**options)
        page.route(re.compile(r"^https?://(?!127\.0\.0\.1|id\.company\.test)"), lambda route: route.abort())
        return page

    return open_page


def authenticate(page, account):
    page.locator("[name=login]").fill(account)
    page.locator("[name=password]").fill("any")
    click(page, "Sign-in")
    click(page, "Continue")


def laptop(directory, **variables):
    """A machine whose browser only writes down the address."""
    machine = Machine(directory, BROWSER=str(directory / "browser"), **variables)
    (directory / "browser").write_text(
        '#!/bin/sh\necho "$1" >"$HOME/new" && mv "$HOME/new" "$HOME/address"\n'
    )
    (directory / "browser").chmod(0o755)
    return machine


def login_in_browser(machine, page, account, flags=CLUSTER):
    login = machine.start(f"login {flags}")
    address = machine.directory / "address"
    wait_for(lambda: address.exists() or login.poll() is not None)
    assert address.exists(), finish(login)
    url = address.read_text().strip()
    address.unlink()
    assert "code_challenge_method=S256" in url
    page.goto(url)
    authenticate(page, account)
    return finish(login)


def test_three_commands_lead_to_a_sandbox_by_browser(tmp_path, admin, new_page):
    ann = laptop(tmp_path / "ann")
    with provider(tmp_path):
        admin.run(f"issuer add corp --url {ISSUER} {RULE}")
        code, output, errors = login_in_browser(ann, new_page(), "ann.eng")
        assert code == 0 and "as ann@example.com (user of default)" in output, errors
        ann.run("create anns --mode strong -- sleep 600")

        assert "ann@example.com" in ann.run("get anns")
        listed = Sandbox.list(api_key=ann.run("token print --e2b").strip()).next_items()
        assert json.loads(ann.run("get anns -o json"))["sandbox"]["sandbox_id"] in [
            one.sandbox_id for one in listed
        ]
        code, _, errors = login_in_browser(laptop(tmp_path / "sam"), new_page(), "sam.sales")
        assert code == 1 and "no rule admits sam@example.com" in errors, errors


def test_three_commands_lead_to_a_sandbox_by_device_code(tmp_path, admin, new_page):
    bob = Machine(tmp_path / "bob")
    with provider(tmp_path):
        admin.run(f"issuer add corp --url {ISSUER} {RULE}")
        login = bob.start(f"login {CLUSTER}")
        url, code = re.search(r"open (\S+) and enter the code (\S+)", login.stderr.readline()).groups()
        page = new_page()
        page.goto(url.split("?")[0])
        page.locator("[name=user_code]").fill(code)
        click(page, "Continue")
        expect(page.get_by_text("Confirm Device")).to_be_visible()
        click(page, "Continue")
        authenticate(page, "bob.eng")
        assert finish(login)[0] == 0
        bob.run("create bobs --mode strong -- sleep 600")


def test_the_console_has_a_button_and_shows_owners(tmp_path, admin, new_page):
    cy = laptop(tmp_path / "cy")
    with provider(tmp_path):
        admin.run(f"issuer add corp --url {ISSUER} {RULE}")
        login_in_browser(cy, new_page(), "cy.eng")
        cy.run("create cys --mode strong -- sleep 600")
        admin.run("create admins --mode strong -- sleep 600")
        page = new_page()
        page.goto(URL)
        click(page, "Sign in with corp")
        authenticate(page, "cy.eng")
        expect(page.get_by_label("Connection")).to_have_text("Live")
    assert "code=" not in page.url
    click(page, "Sandboxes", "link")
    expect(page.get_by_label("Owner")).to_be_visible()
    expect(page.get_by_role("row").filter(has_text="cys")).to_contain_text("cy@example.com")
    expect(page.get_by_role("row").filter(has_text="admins")).to_be_visible()
    page.get_by_label("Owner").select_option("Mine")
    expect(names(page).get_by_role("link")).to_have_text(["cys"])

    stranger = new_page()
    stranger.goto(f"{URL}/?state=forged&code=forged")
    expect(stranger.get_by_role("alert")).to_contain_text("has not begun that sign-in")


def test_a_login_is_renewed_and_survives_an_outage_and_new_keys_need_no_restart(tmp_path, admin, new_page):
    dee = laptop(tmp_path / "dee")
    with provider(tmp_path) as log:
        admin.run(f"issuer add corp --url {ISSUER} {RULE} --login-ttl 2s")
        login_in_browser(dee, new_page(), "dee.eng")
        wait_for(lambda: "login-" not in admin.run("token list"))
        admin.run("issuer update corp --login-ttl 1h")
        # The provider accepts each refresh token only once.
        for command in [dee.start("whoami") for _ in range(8)]:
            code, output, errors = finish(command)
            assert code == 0 and "dee@example.com" in output, errors
        assert log.read_text().count("granted refresh_token") == 1
        secret = dee.run("token print")

    code, output, errors = dee.attempt("token print")
    assert (code, output) == (0, secret) and "cannot reach the identity provider" in errors, errors
    dee.run("create dees --mode strong -- sleep 600")

    with provider(tmp_path) as log:
        code, _, errors = login_in_browser(dee, new_page(), "dee.eng", flags="")
        assert code == 0, errors
        assert "GET /jwks" in log.read_text()
        assert "dees" in dee.run("list --mine")


def test_a_provider_behind_a_proxy_and_a_private_ca_works(tmp_path, admin, new_page):
    def openssl(line):
        common = "openssl req -x509 -newkey rsa:2048 -nodes -days 1"
        subprocess.run(f"{common} {line}".split(), cwd=tmp_path, check=True, capture_output=True)

    openssl("-subj /CN=company -keyout ca.key -out ca.crt")
    extensions = "-addext subjectAltName=DNS:id.company.test -addext basicConstraints=CA:FALSE"
    openssl(f"-subj /CN=id -CA ca.crt -CAkey ca.key {extensions} -keyout id.key -out id.crt")
    eve = laptop(tmp_path / "eve", HTTPS_PROXY=PROXY, NO_PROXY="127.0.0.1")
    with provider(tmp_path, PROXY_PORT, tmp_path / "id.crt", tmp_path / "id.key"):
        _, _, errors = admin.attempt(f"issuer add corp --url https://id.company.test {RULE}")
        assert "certificate" in errors, errors
        admin.run(f"issuer update corp --provider-ca-file {tmp_path}/ca.crt")
        page = new_page(proxy={"server": PROXY, "bypass": "127.0.0.1"}, ignore_https_errors=True)
        code, _, errors = login_in_browser(eve, page, "eve.eng")
        assert code == 0, errors
        assert "cannot renew" not in eve.attempt("token print")[2]
