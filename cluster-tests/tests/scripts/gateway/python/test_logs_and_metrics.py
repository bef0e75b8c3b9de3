"""E2B's routes for the logs and the metrics of sandboxes."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from e2b import CommandExitException, Sandbox
from sandbox_helpers import eventually, template


@pytest.fixture(scope="module")
def api() -> Iterator[httpx.Client]:
    headers = {"X-API-KEY": os.environ["E2B_API_KEY"]}
    with httpx.Client(base_url=os.environ["E2B_API_URL"], headers=headers, timeout=60) as client:
        yield client


def milliseconds(entry: dict) -> int:
    return round(datetime.fromisoformat(entry["timestamp"]).timestamp() * 1000)


def test_logs_are_paged_by_time_and_filtered(api: httpx.Client) -> None:
    script = r"seq 25; printf '%09000d\n\377\n' 0; echo last >&2; exec sleep 86400"
    expected = [*map(str, range(1, 26)), "0" * 2048, "\ufffd", "last"]
    with template("logs", script) as name, Sandbox.create(name) as sandbox:
        route = f"/sandboxes/{sandbox.sandbox_id}/logs"

        def entries(**filters: object) -> list[dict]:
            return api.get("/v2" + route, params=filters).raise_for_status().json()["logs"]

        def messages(**filters: object) -> list[str]:
            return [entry["message"] for entry in entries(**filters)]

        eventually(lambda: messages() == expected)
        # As `e2b sandbox logs --follow` does it.
        followed, start = [], 0
        while lines := api.get(route, params={"start": start, "limit": 10}).json()["logs"]:
            followed += [json.loads(line["line"])["message"] for line in lines]
            start = milliseconds(lines[-1]) + 1
        assert followed == expected
        assert api.get(route).json()["logEntries"] == entries()

        assert messages(direction="backward", limit=2) == ["last", "\ufffd"]
        assert messages(direction="backward", cursor=milliseconds(entries()[2])) == ["3", "2", "1"]
        assert messages(search="5", level="info") == ["5", "15", "25"]
        assert messages(level="warn") == messages(limit=0) == []
        for filters in [{"limit": 1001}, {"cursor": 2**62}, {"direction": "up"}, {"level": "loud"}]:
            error = api.get("/v2" + route, params=filters).json()
            assert error["code"] == 400 and next(iter(filters)) in error["message"]
        sandbox.pause()
        assert messages() == expected
    eventually(lambda: messages() == expected)
    assert api.get("/sandboxes/6f1c0d52-8a3e-4b7f-9c21-5d4e7a90b1c3/logs").status_code == 404


def test_logs_have_the_commands_of_a_killed_sandbox(api: httpx.Client) -> None:
    with Sandbox.create("base") as sandbox, pytest.raises(CommandExitException):
        sandbox.commands.run("echo broken-$((6 * 7)); exit 3")
    route = f"/v2/sandboxes/{sandbox.sandbox_id}/logs"
    eventually(lambda: api.get(route, params={"level": "error"}).json()["logs"])
    start, end = api.get(route).json()["logs"]
    assert (start["level"], start["message"]) == ("info", "command: echo broken-$((6 * 7)); exit 3")
    assert end["message"].startswith("command exited with code 3") and end["message"].endswith("\nbroken-42")


def test_a_silent_or_stopped_sandbox_has_an_empty_log(api: httpx.Client) -> None:
    with Sandbox.create("disk") as sandbox:
        route = f"/v2/sandboxes/{sandbox.sandbox_id}/logs"
        assert api.get(route).json() == {"logs": []}
        sandbox.pause(mode="filesystem")
        assert api.get(route).json() == {"logs": []}
        assert sandbox.get_metrics() == []


def test_metrics_have_a_history() -> None:
    with Sandbox.create("base") as sandbox:
        busy = sandbox.commands.run("while :; do :; done", background=True)
        eventually(lambda: any(sample.cpu_used_pct > 1 for sample in sandbox.get_metrics()[:-1]))
        busy.kill()
        first, *_, current = sandbox.get_metrics()
        assert first.timestamp < current.timestamp and first.mem_used > 0

        second = timedelta(seconds=1)
        window = sandbox.get_metrics(start=first.timestamp - second, end=first.timestamp)
        assert window[0].timestamp == first.timestamp
        assert all(sample.timestamp < first.timestamp + second for sample in window)
        assert all(
            sample.timestamp > first.timestamp for sample in sandbox.get_metrics(first.timestamp + second)
        )
        assert sandbox.get_metrics(end=datetime.now(UTC) - timedelta(hours=1)) == []


def test_metrics_of_many_sandboxes(api: httpx.Client) -> None:
    def latest(ids: list[str]) -> dict:
        return api.get("/sandboxes/metrics", params={"sandbox_ids": ",".join(ids)}).json()

    with Sandbox.create("base") as first, Sandbox.create("base") as second:
        ids = [first.sandbox_id, second.sandbox_id]
        found = latest([*ids, *(f"missing-{number}" for number in range(98))])["sandboxes"]
        assert sorted(found) == sorted(ids) and all(sample["memUsed"] > 0 for sample in found.values())
        assert "at most 100" in latest([str(number) for number in range(101)])["message"]
        assert api.get(f"/sandboxes/{ids[0]}/metrics?start=2&end=1").status_code == 400
