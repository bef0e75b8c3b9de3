"""A sandbox's tokens have only the grants of the caller who asked for them. The agent is simulated."""

import os
import subprocess

import httpx
from e2b.sandbox.signature import get_signature

PORT = "8000"


def cli(line: str) -> str:
    return subprocess.check_output([os.environ["SANDKEEPER_TEST_BINARY"], *line.split()], text=True).strip()


def request(method: str, path: str, headers: dict[str, str], **options) -> httpx.Response:
    return httpx.request(method, os.environ["E2B_API_URL"] + path, headers=headers, timeout=60, **options)


def uses(key: str, sandbox_id: str) -> dict[str, tuple[str, dict[str, str], dict[str, str]]]:
    """Gets the sandbox's tokens. Returns the path, the headers and the query of each way to use one."""
    caller = {"X-API-KEY": key}
    access = request("GET", f"/sandboxes/{sandbox_id}", caller).json()["envdAccessToken"]
    issued = request("POST", f"/v1/sandboxes/{sandbox_id}/preview", caller, json={"port": int(PORT)})
    envd = {"E2b-Sandbox-Id": sandbox_id, "E2b-Sandbox-Port": "49983"}
    port = {**envd, "E2b-Sandbox-Port": PORT}
    signature = get_signature("/file", "read", None, access)["signature"]
    return {
        "access token": ("/files", {**envd, "X-Access-Token": access}, {"path": "/file"}),
        "signed URL": ("/files", envd, {"path": "/file", "signature": signature}),
        "preview token": ("/", issued.json()["headers"], {}),
        "preview with the access token": ("/", {**port, "X-Access-Token": access}, {}),
        "preview with the cluster's token": ("/", {**port, **caller}, {}),
    }


def test_a_token_for_a_pending_sandbox_gains_no_grant_when_it_starts() -> None:
    keys = {
        grant: cli(f"token create with-{grant} --role user -n default --grant {grant}")
        for grant in ["host-ports", "host-network"]
    }
    # It names no network, so only its placement shows that it uses the host's.
    cli("agents cordon a0")
    spec = {"name": "admins", "image": "example.com/app:1", "command": ["work"], "wait_for_capacity": True}
    admin = {"X-API-KEY": cli("token create admin --role admin")}
    sandbox_id = request("POST", "/v1/sandboxes", admin, json=spec).json()["id"]
    issued = {grant: uses(key, sandbox_id) for grant, key in keys.items()}
    cli("agents uncordon a0")
    cli("wait admins --for running")

    for grant in ["host-network", "host-ports"]:
        for use, (path, headers, query) in issued[grant].items():
            response = request("GET", path, headers, params=query)
            is_denied = response.status_code in (401, 403)
            assert is_denied == (grant != "host-network"), (grant, use, response.text)
            assert not is_denied or "grant" in response.text, (grant, use, response.text)
