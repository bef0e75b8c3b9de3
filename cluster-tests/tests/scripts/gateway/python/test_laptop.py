"""`dev --https` with the variables of its gateway.env. The template `base` serves a page on port 8000."""

import os
import re
import subprocess
import time

import httpx
from e2b import Sandbox

PUBLIC = {"allow_public_traffic": True}


def cli(*arguments):
    command = [os.environ["SANDKEEPER_TEST_BINARY"], *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout.strip()


def get(sandbox, port=8000, path="/", **headers):
    return httpx.get(f"https://{sandbox.get_host(port)}{path}", headers=headers, timeout=60)


def test_keys_have_the_form_of_e2b():
    for key in [os.environ["E2B_API_KEY"], cli("token", "create", "other", "--role=user", "--e2b")]:
        assert re.fullmatch("e2b_[0-9a-f]+", key)
        assert Sandbox.list(api_key=key).next_items() == []
        cli("whoami", "--token", key)
        for wrong in [key[:-1], key[:-2] + "00"]:
            response = httpx.get(os.environ["E2B_API_URL"] + "/v2/sandboxes", headers={"x-api-key": wrong})
            assert response.status_code == 401


def test_the_domain_alone_suffices(monkeypatch):
    for name in ["E2B_API_URL", "E2B_SANDBOX_URL", "E2B_VOLUME_API_URL"]:
        monkeypatch.delenv(name)
    assert ".localhost:" in os.environ["E2B_DOMAIN"]
    with Sandbox.create() as sandbox:
        assert sandbox.files.read("/index.html") == "served"
        assert httpx.get(sandbox.download_url("/index.html")).text == "served"
        assert get(sandbox).status_code == 403
        assert get(sandbox, authorization="Bearer " + os.environ["E2B_API_KEY"]).text == "served"


def test_public_traffic_needs_a_gateway_that_allows_it():
    with Sandbox.create(network=PUBLIC) as sandbox:
        assert get(sandbox).text == "served"
        assert get(sandbox, 49999, "/contexts").status_code == 403
        assert get(sandbox, 49983, "/files?path=/index.html").status_code == 401
        headers = {"e2b-sandbox-id": sandbox.sandbox_id, "e2b-sandbox-port": "8000"}
        assert httpx.get(os.environ["SANDKEEPER_TEST_GATEWAYS"], headers=headers).status_code == 403

        cli("update", "--id", sandbox.sandbox_id, "--no-public-ports")
        deadline = time.monotonic() + 60
        while get(sandbox).status_code != 403:
            assert time.monotonic() < deadline
            time.sleep(0.1)


def test_a_template_without_an_interpreter_names_the_command_that_installs_one():
    with Sandbox.create() as sandbox:
        response = get(sandbox, 49999, "/contexts", authorization="Bearer " + sandbox.traffic_access_token)
        assert response.status_code == 501
        assert "sandkeeper template install code-interpreter-v1" in response.json()["message"]
