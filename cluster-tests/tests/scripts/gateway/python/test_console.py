"""The console in headless Chromium, against three control nodes and two `process` agents.

The tests share one cluster. The last one kills it.
"""

import http.server
import json
import re
import threading

import pytest
from console_harness import MARKUP, URL, cli, click, forgive, kill, names, region, sign_in
from playwright.sync_api import expect

pytest_plugins = ["console_harness"]


@pytest.fixture(scope="module")
def admin():
    """Creates the sandboxes that the tests share, and returns an admin's token."""
    label = "note=<img/src=x/onerror=alert(1)>\u202e"
    script = f"echo '{MARKUP}'; touch feed; exec tail -f feed"
    cli(f"create web --mode strong --cpu 2 --label team=web --label {label}", script)
    cli("create db -n team --mode strong --label team=data", "exec sleep 600")
    return cli("token create admin --role admin")


def open_sandbox(page, name):
    page.get_by_role("navigation").get_by_text("Sandboxes").click()
    expect(page.get_by_role("search")).to_be_visible()
    click(page, name, "link")


def sandboxes(page):
    return names(page).get_by_role("link")


def edit(page, path, change):
    """Changes the gateway's responses. While a page has a route, Playwright also disables CORS preflights."""

    def handle(route):
        body = route.fetch().json()
        change(body)
        route.fulfill(json=body)

    page.route(re.compile(f"/v1/{path}"), handle)


def test_a_limit_is_not_shown_as_an_outage(page, admin, errors):
    refusal = {"code": 429, "reason": "TOO_MANY_REQUESTS", "message": "raise `max_requests` on the gateway"}
    page.route(re.compile("/v1/(cluster|events)"), lambda route: route.fulfill(status=429, json=refusal))
    page.goto(f"{URL}/#token={admin}")
    problems = region(page, "Problems")
    for title in ["A limit is reached", "A limit blocks live updates"]:
        expect(problems.get_by_role("listitem").filter(has_text=title)).to_contain_text("max_requests")
    expect(problems).not_to_contain_text("unavailable")
    page.close()
    forgive(errors, "status of 429")


def test_sign_in_and_overview(page, admin, errors):
    page.goto(URL)
    page.get_by_label("Token").fill("skt_wrong")
    click(page, "Sign in")
    expect(page.get_by_role("alert")).to_contain_text("token")
    forgive(errors, "status of 401")
    page.get_by_label("Token").fill(admin)
    click(page, "Sign in")

    expect(region(page, "Problems")).to_have_text("No problems")
    members = region(page, "Control nodes")
    expect(members.get_by_role("cell", name="Leader")).to_have_count(1)
    expect(members.get_by_role("cell", name="Follower")).to_have_count(2)
    expect(members.locator("code")).to_have_text([re.compile("^[0-9a-f]{12}$")] * 6)
    click(page, "Verify digests")
    expect(members).to_contain_text("Identical at revision")
    agent = json.loads(cli("get web -o json"))["sandbox"]["agent_id"]
    expect(page.get_by_role("meter", name=f"CPUs of {agent}")).to_have_attribute("aria-valuetext", "2 / 8")

    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("() => document.documentElement.scrollWidth") <= 360
    page.reload()
    click(page, "Sign out")
    expect(page.get_by_label("Token")).to_be_visible()
    assert page.evaluate("() => sessionStorage.length + localStorage.length + document.cookie.length") == 0


def test_filters(page, admin):
    sign_in(page, admin)
    assert admin not in page.url
    click(page, "Sandboxes", "link")
    expect(sandboxes(page)).to_have_text(["db", "web"])
    for label, value, found in [
        ("Name", "e", "web"),
        ("Namespace", "team", "db"),
        ("Labels", "team=web", "web"),
    ]:
        field = page.get_by_label(label, exact=True)
        field.fill(value)
        field.press("Enter")
        expect(sandboxes(page)).to_have_text([found])
        field.fill("")
        field.press("Enter")
        expect(sandboxes(page)).to_have_count(2)
    expect(page.get_by_text(r"note=<img/src=x/onerror=alert(1)>\u{202e}")).to_be_visible()
    page.get_by_label("Phase").select_option("stopped")
    page.reload()
    expect(page.get_by_text("No sandboxes match these filters.")).to_be_visible()


def test_logs_and_commands_stay_text(page, admin):
    sign_in(page, admin)
    open_sandbox(page, "web")
    logs, command = page.get_by_label("Log output"), page.get_by_label("Command", exact=True)
    expect(logs).to_have_text(MARKUP)
    command.fill("echo live-$((6 * 7)) >> feed; seq 100000; printf '<%s>' b; exit 3")
    command.press("Enter")
    expect(region(page, "Run a command")).to_contain_text("Exit code 3")
    output = page.get_by_label("Command output")
    expect(output).to_have_text(re.compile(r"^\[earlier output is omitted\].*100000\s<b>$", re.DOTALL))
    assert len(output.text_content()) < 201_000
    expect(logs).to_contain_text("live-42")
    expect(region(page, "History")).to_contain_text("Sandbox running")
    expect(page.locator("main img, main b")).to_have_count(0)


def test_events_and_life_cycle(page, admin, errors):
    sign_in(page, admin)
    click(page, "Events", "link")
    page.get_by_label("Search").fill("sandbox running")
    expect(page.locator("tbody tr")).to_have_count(2)
    cli("create job", "exec sleep 600")
    click(page, "job", "link")

    phase, dialog = page.locator(".title .badge"), page.get_by_role("alertdialog")
    click(page, "Terminate")
    expect(dialog).to_contain_text("its home")
    click(dialog, "Cancel")
    click(page, "Stop")
    click(dialog, "Stop")
    expect(phase).to_have_text("Stopped")
    click(page, "Start")
    expect(phase).to_have_text("Running")
    expect(region(page, "Logs")).to_contain_text("Following")
    click(page, "Terminate")
    click(dialog, "Terminate")
    expect(phase).to_have_text("Gone")
    assert "job" not in cli("list")
    page.close()
    forgive(errors, "status of 40[49]")  # It has left no log.


def test_a_command_wakes_an_idle_sandbox(page, admin):
    cli("create idle --mode strong --idle-timeout 1s", "exec sleep 600")
    sign_in(page, admin)
    open_sandbox(page, "idle")
    expect(page.locator(".title .badge")).to_have_text("Suspended")
    command = page.get_by_label("Command", exact=True)
    command.fill("exit 3")
    command.press("Enter")
    expect(region(page, "Run a command")).to_contain_text("Exit code 3")
    page.close()  # Its request for the log would get a 404.
    cli("terminate idle --wait")


def test_limited_tokens_see_what_they_may(page, admin):
    sign_in(page, cli("token create ann --role user -n team --grant process"))
    expect(region(page, "Templates")).to_contain_text("No templates")
    expect(region(page, "Problems")).to_have_text("No problems")
    expect(region(page, "Control nodes")).to_have_count(0)
    click(page, "Sandboxes", "link")
    expect(sandboxes(page)).to_have_text(["db"])

    sign_in(page, cli("token create auditor --role viewer"))
    expect(page.get_by_role("banner")).to_contain_text("viewer")
    open_sandbox(page, "web")
    expect(region(page, "Logs")).to_contain_text("A viewer cannot")
    expect(region(page, "History")).to_contain_text("Sandbox running")
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)


class OtherSite(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(f'<iframe src="{URL}/"></iframe>'.encode())


def test_usage_is_charted_for_the_namespaces_of_the_token(page, admin):
    sign_in(page, admin)
    click(page, "Usage", "link")
    page.get_by_label("Period").select_option("Last 24 hours")
    chart = page.get_by_role("img", name="Sandbox hours per hour")
    expect(chart.locator("> div")).to_have_count(24)
    expect(chart.get_by_title("team, ").first).to_be_attached()
    expect(page.locator("footer")).to_have_text(re.compile("^From .* UTC.$"))
    page.get_by_label("Measure").select_option("CPU hours")
    expect(page.get_by_title("team, ")).to_have_count(0)
    expect(names(page).first).to_have_text("default")
    page.get_by_label("Namespace").fill("nobody")
    expect(page.get_by_text("No usage in this period")).to_be_visible()

    sign_in(page, cli("token create accountant --role viewer -n team"))
    expect(page.get_by_role("banner")).to_contain_text("viewer in team")
    click(page, "Usage", "link")
    expect(names(page)).to_have_text(["team"])


def test_the_usage_chart_is_to_scale_and_groups_small_namespaces(page, admin):
    def eight_namespaces(body):
        hours = {MARKUP: 6, "b": 3, "c": 2, **dict.fromkeys("defgh", 1)}
        real = body["records"][0]
        body["records"] = [
            {**real, "namespace": name, "sandbox_seconds": 3600 * hours[name]} for name in hours
        ]

    edit(page, "usage", eight_namespaces)
    sign_in(page, admin)
    click(page, "Usage", "link")
    expect(page.locator("figcaption span")).to_have_text([MARKUP, "b", "c", "d", "e", "3 others"])
    expect(page.locator(".scale span")).to_have_text(["16", "12", "8", "4", "0"])
    expect(page.locator("tbody td:nth-child(2)")).to_have_text(list("63211111"))
    whole = page.get_by_role("img", name="Sandbox hours per day").bounding_box()["height"]
    assert page.get_by_title("3 others").bounding_box()["height"] == pytest.approx(whole * 3 / 16, abs=1)
    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("() => document.documentElement.scrollWidth") <= 360


def test_the_egress_log_stays_text(page, admin):
    policy = {"rules": {"egress": {"allow": []}, "deny": [MARKUP]}}
    entry = {"time": None, "outcome": "refused", "protocol": "dns", "port": 0, "count": 2}
    log = {
        "entries": [{**entry, "host": MARKUP, "reason": f"{MARKUP}\u202e"}],
        "dropped": 3,
        "recording": True,
    }
    page.route(re.compile("/egress/policies"), lambda route: route.fulfill(json={"policies": [policy]}))
    page.route(re.compile("/egress/log"), lambda route: route.fulfill(json=log))
    sign_in(page, admin)
    open_sandbox(page, "web")
    card = region(page, "Egress")
    expect(card.get_by_role("cell")).to_have_text(["", "Refused", "DNS", MARKUP, "2", MARKUP + "\\u{202e}"])
    expect(card.get_by_role("definition")).to_have_text(["Nothing", MARKUP])
    expect(card).to_contain_text("3 older entries")


def test_another_origin_cannot_drive_the_api(page, admin, errors):
    sign_in(page, admin)
    site = http.server.ThreadingHTTPServer(("127.0.0.1", 0), OtherSite)
    threading.Thread(target=site.serve_forever, args=[0.05], daemon=True).start()
    page.goto(f"http://127.0.0.1:{site.server_port}/")
    site.shutdown()
    attempts = """async ([url, token]) => {
        const headers = { Authorization: `Bearer ${token}` };
        const stop = (options) => fetch(url, { method: "POST", headers, ...options });
        const opaque = await stop({ mode: "no-cors", credentials: "include" }).catch(() => ({ status: 0 }));
        return [opaque.status, await stop({}).then(() => "sent", () => "blocked")];
    }"""
    assert page.evaluate(attempts, [f"{URL}/v1/sandboxes/web/stop", admin]) == [0, "blocked"]
    assert json.loads(cli("get web -o json"))["sandbox"]["phase"] == "PHASE_RUNNING"
    assert any("frame-ancestors 'none'" in error for error in errors), errors
    assert any("CORS" in error for error in errors), errors
    page.close()
    errors.clear()


def test_rare_problems_and_long_lists(page, admin):
    """Edits real responses to show the states that are slow or hard to reach."""

    def diverge(cluster):
        cluster["problems"].append({"kind": "diverged", "node": "", "message": MARKUP})
        cluster["members"][0]["lag"] = 5000

    def lose_agent(capacity):
        capacity["agents"][0]["status"] = "lost"
        capacity["lost_agent_count"] = 1

    waiting = {"id": "1", "name": "big", "phase": "pending", "reason": "", "generation": 0}
    edit(page, "cluster$", diverge)
    edit(page, "capacity", lose_agent)
    edit(
        page,
        "sandboxes.*pending",
        lambda body: body["sandboxes"].append({**waiting, "create_time": "2020-01-01"}),
    )
    sign_in(page, admin)
    titles = ["digests differ", "is lagging", "Agent a0 is lost", "big has been pending"]
    expect(region(page, "Problems").get_by_role("listitem")).to_contain_text(titles)
    expect(region(page, "Problems")).to_contain_text(MARKUP)

    def multiply(body):
        body["sandboxes"] = [{**body["sandboxes"][0], "id": f"{n}", "name": f"s{n:02}"} for n in range(27)]

    edit(page, "sandboxes.*page_size=1000", multiply)
    click(page, "Sandboxes", "link")
    expect(sandboxes(page)).to_have_count(25)
    click(page, "Next")
    expect(sandboxes(page)).to_have_text(["s25", "s26"])
    page.unroute_all(behavior="ignoreErrors")


def test_failures_stand_at_the_top(page, admin, errors):
    cli("create crash", "exit 7")
    cli("template create broken --warm-min 1", "exit 1")
    sign_in(page, admin)
    problems, members = region(page, "Problems"), region(page, "Control nodes")
    expect(problems).to_contain_text("Sandbox crash has failed")
    expect(problems).to_contain_text("Template broken is backing off")
    assert errors == []

    def name_of(role):
        return members.get_by_role("row").filter(has_text=role).first.locator("strong").inner_text()

    leader = name_of("Leader")
    kill(leader)
    expect(problems).to_contain_text(f"Control node {leader} is down")
    expect(members.get_by_role("row", name=leader)).to_contain_text("Down")
    expect(members.get_by_role("cell", name="Leader")).to_have_count(1)
    cli("create later", "exec sleep 600")
    expect(region(page, "Latest events")).to_contain_text("later")

    kill(name_of("Leader"))
    expect(problems.get_by_role("listitem").first).to_contain_text("The cluster has no leader")
    kill("gateway")
    expect(problems.get_by_role("listitem").first).to_contain_text("The gateway is unreachable")
    expect(region(page, "Agents").get_by_role("link")).to_have_count(2)
    page.close()
    forgive(errors, "Failed to load resource")
