"""E2B's network options and secrets, and their counterparts in REST and the console.

The servers are in tests/cluster/egress/world.rs. The Rust test checks the headers that they have received.
"""

import os

import pytest
import requests
from console_harness import URL, region, sign_in
from e2b import ALL_TRAFFIC, Sandbox, Secret
from playwright.sync_api import expect
from sandbox_helpers import eventually

pytest_plugins = ["console_harness"]

TOKEN = os.environ["E2B_API_KEY"]
OPERATOR = os.environ["SANDKEEPER_TEST_OPERATOR"]
FORBIDDEN = os.environ["SANDKEEPER_TEST_FORBIDDEN"]
SPEC = {"image": os.environ["SANDKEEPER_TEST_IMAGE"], "command": [":pause"]}
HOSTS = ["api.test", "pypi.test", "x.wild.test"]


def api(method, path, status=200, token=TOKEN, **body):
    headers = {"X-API-KEY": token}
    response = requests.request(method, f"{URL}/v1/{path}", json=body or None, headers=headers, timeout=120)
    assert response.status_code == status, response.text
    return response.text and response.json()


def template(name, warm=0, **spec):
    api("POST", "templates", 201, name=name, spec=SPEC | spec, warm_min=warm)
    return name


def reaches(sandbox, url):
    """The image has no bash, which the SDK's commands need."""
    name = sandbox if isinstance(sandbox, str) else sandbox.sandbox_id
    result = api("POST", f"sandboxes/{name}/exec", command=["curl", "-fsSm", "20", f"https://{url}"])
    return result["exit_code"] == 0


def reached(sandbox):
    return [host for host in HOSTS if reaches(sandbox, host)]


def only(*allowed):
    return {"allow_out": list(allowed), "deny_out": [ALL_TRAFFIC]}


def key(value):
    return {"api.test": [{"transform": {"headers": {"X-Key": value}}}]}


@pytest.fixture(scope="module", autouse=True)
def base():
    template("base")


def test_domains_are_allowed_and_updated():
    with Sandbox.create(network=only("api.test", "*.wild.test")) as sandbox:
        assert reached(sandbox) == ["api.test", "x.wild.test"]
        assert not reaches(sandbox, "forbidden.test")
        network = sandbox.get_info().network
        assert (set(network["allow_out"]), network["deny_out"]) == (
            {"api.test", "*.wild.test"},
            [ALL_TRAFFIC],
        )

        sandbox.update_network({"allow_out": ["pypi.test"], "allow_internet_access": False})
        assert reached(sandbox) == ["pypi.test"]
        sandbox.update_network({})
        assert reached(sandbox) == HOSTS
        assert "deny_out" not in sandbox.get_info().network


@pytest.mark.parametrize("others", [[], ["192.0.2.1", "203.0.113.1", "100.64.0.1"]])
def test_deny_out_leaves_the_rest_open(others):
    with Sandbox.create(network={"deny_out": [FORBIDDEN, *others]}) as sandbox:
        assert reached(sandbox) == HOSTS
        assert not reaches(sandbox, FORBIDDEN)


def test_rules_send_a_secret():
    secret = Secret.create("Api-Key", "first-value")
    rules = key(f"Bearer {Secret.fill('Api-Key')}")
    with Sandbox.create(network=only("api.test") | {"rules": rules}) as sandbox:
        assert sandbox.get_info().network["rules"] == key(f"Bearer {Secret.fill(secret)}")
        assert reaches(sandbox, "api.test/created")
        Secret.update(secret.secret_id, "second-value")
        assert reaches(sandbox, "api.test/rotated")
        assert Secret.destroy("api-key")
        assert not reaches(sandbox, "api.test/deleted")
        sandbox.update_network(only("api.test"))
        assert reaches(sandbox, "api.test/cleared")


def test_later_rules_need_rules_at_the_start():
    with Sandbox.create() as sandbox, pytest.raises(Exception, match='"rules": {}'):
        sandbox.update_network({"rules": key("later")})
    with Sandbox.create(network={"rules": {}}) as sandbox:
        sandbox.update_network({"rules": key("later")})
        assert reaches(sandbox, "api.test/added")


def test_secrets():
    first = Secret.create("one", "a-value", {"team": "a"})
    Secret.create("two", "a-value")
    assert (first.version, Secret.get_info("one"), Secret.get_info(first.secret_id)) == (1, first, first)
    with pytest.raises(Exception, match="409"):
        Secret.create("ONE", "a-value")
    updated = Secret.update("one", "b-value")
    assert (updated.secret_id, updated.version, updated.metadata) == (first.secret_id, 2, {"team": "a"})
    assert Secret.update("one", "b-value", {}).metadata == {}
    pages = Secret.list(limit=1)
    assert [pages.next_items()[0].name for _ in range(2)] == ["one", "two"] and not pages.has_next
    assert Secret.destroy(first.secret_id) and Secret.destroy("two")
    assert not Secret.exists("one") and not Secret.destroy("one")


@pytest.mark.parametrize(
    ("network", "message"),
    [
        (only("*"), "omit allow_out"),
        ({"allow_out": ["api.test"]}, "ALL_TRAFFIC"),
        ({"deny_out": ["api.test"]}, "--egress-deny"),
        ({"rules": key(Secret.fill("missing"))}, "Secret.create"),
        ({"rules": key("${e2b.identity.tokens.aws}")}, "not supported"),
        ({"egress_proxy": {"address": "proxy.test:1080"}}, "--network-proxy"),
        ({"dns_servers": ["198.51.100.53"]}, "--network-dns"),
    ],
)
def test_errors_say_what_to_do(network, message):
    with pytest.raises(Exception, match=message):
        Sandbox.create(network=network)


def test_a_create_with_rules_claims_a_warm_instance():
    name = template("warm", 1, options={"egress_intercept": True})
    eventually(lambda: api("GET", f"templates/{name}")["pool"]["ready"])
    with Sandbox.create(name, network=only("api.test") | {"rules": key("warm")}) as sandbox:
        assert api("GET", f"sandboxes/{sandbox.sandbox_id}")["claimed"]
        assert reached(sandbox) == ["api.test"]


def test_no_option_widens_the_template():
    name = template(
        "guarded",
        egress={"allow": ["api.test", "*.wild.test"]},
        options={"egress_deny": ["x.wild.test"], "egress_headers": ["api.test=X-Key: template"]},
        disk={"size_bytes": 64 << 20},
    )
    wide = only(*HOSTS, "forbidden.test")
    with Sandbox.create(name, network=wide) as sandbox:
        assert reached(sandbox) == ["api.test"]
        for network in [{"deny_out": ["192.0.2.1"]}, only(ALL_TRAFFIC), {}]:
            sandbox.update_network(network)
            assert reached(sandbox) == ["api.test"]
        assert reaches(sandbox, "api.test/kept")
        with pytest.raises(Exception, match="already sets X-Key"):
            sandbox.update_network({"rules": key("own")})
        snapshot = sandbox.create_snapshot().snapshot_id
    with Sandbox.create(snapshot, allow_internet_access=False) as copy:
        assert reached(copy) == []
        copy.update_network(wide)
        assert reached(copy) == ["api.test"]
        # Without the template, the current rules are the limit.
        api("DELETE", f"templates/{name}", 204)
        copy.update_network({})
        assert reached(copy) == ["api.test"]


def test_no_option_widens_the_policy():
    policy = {"egress": {"allow": ["api.test"]}, "deny": []}
    api("PUT", "egress/policy", 403, **policy)
    api("PUT", "egress/policy", 400, OPERATOR)
    api("PUT", "egress/policy", token=OPERATOR, **policy)
    try:
        assert api("GET", "egress/policies")["policies"] == [{"namespace": "default", "rules": policy}]
        wide = only(*HOSTS, "forbidden.test", FORBIDDEN) | {"rules": {"forbidden.test": key("a")["api.test"]}}
        with Sandbox.create(allow_internet_access=True, network=wide) as sandbox:
            for network in [{}, only(ALL_TRAFFIC), {"allow_internet_access": True}, None]:
                assert reached(sandbox) == ["api.test"]
                assert not reaches(sandbox, "forbidden.test") and not reaches(sandbox, FORBIDDEN)
                if network is not None:
                    sandbox.update_network(network)
    finally:
        api("DELETE", "egress/policy", token=OPERATOR)
    assert api("GET", "egress/policies")["policies"] == []


def test_a_job_has_rules():
    def exit_code(host):
        job = {
            "image": SPEC["image"],
            "command": f"curl -fsS https://{host}",
            "egress": {"allow": ["api.test"]},
        }
        response = requests.post(
            f"{URL}/sandbox/reserve?wait=true", json=job, headers={"X-API-KEY": TOKEN}, timeout=120
        )
        assert response.ok, response.text
        return response.json()["exit_code"]

    assert (exit_code("api.test"), exit_code("forbidden.test")) == (0, 6)


def test_refusals_stay_in_the_activity():
    def refused():
        entries = api("GET", f"sandboxes/{sandbox.sandbox_id}/activity")["entries"]
        return [entry["subject"] for entry in entries if entry["kind"] == "connection"]

    with Sandbox.create(network=only("api.test")) as sandbox:
        assert reaches(sandbox, "api.test") and not reaches(sandbox, "forbidden.test")
        assert refused() == ["forbidden.test"]
    eventually(lambda: api("GET", f"sandboxes/{sandbox.sandbox_id}/explain")["sandbox"]["phase"] == "gone")
    assert refused() == ["forbidden.test"]


def test_rest_and_the_console(page):
    assert api("PUT", "secrets/KEY", value="rest-value", labels={"a": "b"})["version"] == 1
    assert api("PUT", "secrets/KEY", 400, value="a\nb")["field"] == "value"
    (secret,) = api("GET", "secrets")["secrets"]
    assert (secret["name"], secret["labels"]) == ("KEY", {"a": "b"}) and "rest-value" not in str(secret)
    options = {"egress_headers": ["api.test=X-Key: ${secret:KEY}"]}
    rules = {"egress": {"allow": ["api.test"]}, "options": options}
    web = api("POST", "sandboxes", 201, name="web", mode="strong", **rules, **SPEC)
    assert reaches("web", "api.test/rest") and reached("web") == ["api.test"]
    entries = api("GET", "sandboxes/web/egress/log")["entries"]
    seen = {(entry["outcome"], entry["protocol"], entry["host"]) for entry in entries}
    assert {("allowed", "https", "api.test"), ("refused", "dns", "pypi.test")} <= seen

    sign_in(page, TOKEN)
    page.get_by_role("navigation").get_by_text("Sandboxes").click()
    page.get_by_role("link", name="web", exact=True).click()
    card = region(page, "Egress")
    expect(card.get_by_role("row").filter(has_text="pypi.test").first).to_contain_text("Refused")
    expect(card.get_by_role("row").filter(has_text="api.test:443").first).to_contain_text("Allowed")
    expect(card.get_by_role("definition")).to_have_text(["api.test", "api.test: X-Key"])

    changed = api("PATCH", "sandboxes/web", egress=None, options={"egress_deny": ["pypi.test"]})
    assert (changed["egress"], changed["generation"]) == (None, web["generation"])
    assert changed["options"]["egress_headers"] == options["egress_headers"]
    assert reached("web") == ["api.test", "x.wild.test"]
    expect(card.get_by_role("term")).to_have_text(["Denied", "Headers"])
    api("DELETE", "secrets/KEY")
    api("DELETE", "secrets/KEY", 404)
