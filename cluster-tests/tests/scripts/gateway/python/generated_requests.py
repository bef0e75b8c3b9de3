"""Sends requests that schemathesis generates from /openapi.json. No response may be a 5xx or violate it.

SANDKEEPER_TEST_FORM is `short` or `long` for all routes on simulated agents, or `container` for the command
and file routes of the sandbox `web`. SANDKEEPER_TEST_SEED changes the requests.
"""

import os

import pytest
import requests
import schemathesis
from schemathesis.checks import CHECKS, load_all_checks

URL = os.environ["E2B_API_URL"]
FORM = os.environ["SANDKEEPER_TEST_FORM"]
AUTHORIZATION = {"Authorization": f"Bearer {os.environ['E2B_API_KEY']}"}
EXAMPLES = {"short": 2, "long": 20, "container": 100}[FORM]
STREAMS = ("text/event-stream", "text/plain")

SPEC = {"image": "sandkeeper.test/none", "command": ["sleep", "600"]}
# The path parameters of objects that exist, and the requests that create them.
EXISTING = {
    "sandbox": "web",
    "process": "server",
    "volume": "data",
    "snapshot": "golden",
    "template": "base",
    "agent": "a0",
}
OBJECTS = {
    "/v1/sandboxes": {"name": "web", "mode": "strong", **SPEC},
    "/v1/volumes": {"name": "data"},
    "/v1/snapshots": {"name": "golden", "volume": "data"},
    "/v1/templates": {"name": "base", "spec": SPEC},
}
if FORM == "container":
    OBJECTS = {"/v1/sandboxes/web/processes": {"name": "server", "command": ["sleep", "600"]}}
# Valid bodies, to which one generated field at a time is added.
VALID = {
    "/v1/sandboxes": SPEC,
    "/v1/builds": {"dockerfile": "FROM scratch", "images": ["app"]},
    "/sandbox/reserve": SPEC,
    "/v1/sandboxes/{sandbox}/exec": {"command": ["true"]},
    "/v1/sandboxes/{sandbox}/exec/stream": {"command": ["true"]},
    "/v1/sandboxes/{sandbox}/processes": {"command": ["true"]},
}

tried = set()
session = requests.Session()
session.trust_env = False
load_all_checks()
checks = CHECKS.get_by_names(
    [
        "not_a_server_error",
        "status_code_conformance",
        "content_type_conformance",
        "response_schema_conformance",
    ]
)
config = schemathesis.Config.from_dict(
    {
        "seed": int(os.environ.get("SANDKEEPER_TEST_SEED", "1")),
        "suppress-health-check": ["all"],
        "generation": {"max-examples": EXAMPLES, "database": "none"},
        "phases": {"coverage": {"enabled": FORM != "short"}},
    }
)
document = session.get(f"{URL}/openapi.json", timeout=60).json()
schema = schemathesis.openapi.from_dict(document, config=config)
if FORM == "container":
    schema = schema.include(tag=["commands", "files"])


def get(path):
    response = session.get(URL + path, headers=AUTHORIZATION, timeout=60)
    response.raise_for_status()
    return response.json()


@pytest.fixture(scope="module", autouse=True)
def harmless_target():
    """Generated commands, paths and image names must never reach this machine or its network."""
    if FORM == "container":
        (sandbox,) = get("/v1/sandboxes")["sandboxes"]
        assert (sandbox["image"], sandbox["network"]) == (os.environ["SANDKEEPER_TEST_IMAGE"], "none")
    else:
        assert {agent["runtime"] for agent in get("/v1/agents")["agents"]} == {"simulated"}


@pytest.fixture(autouse=True)
def objects(harmless_target):
    """Creates what an earlier operation may have deleted, and removes any policy or quota that it set."""
    for path in ("/v1/egress/policy", "/v1/quota", "/v1/quota?default=true"):
        session.delete(URL + path, headers=AUTHORIZATION, timeout=60)
    for path, body in OBJECTS.items():
        response = session.post(URL + path, json=body, headers=AUTHORIZATION, timeout=60)
        assert response.status_code in (200, 201, 409), response.text


def send(case):
    # A job or a sandbox that fits on no agent would keep its request waiting for minutes.
    case.query = {name: value for name, value in (case.query or {}).items() if name != "wait"}
    if case.operation.label == "POST /v1/sandboxes":
        case.query["timeout"] = "5"
    request = case.as_transport_kwargs(base_url=URL, headers=AUTHORIZATION)
    # It would take precedence over the valid token.
    headers = {name: text for name, text in request.pop("headers").items() if name.lower() != "x-api-key"}
    with session.request(**request, headers=headers, stream=True, timeout=120) as response:
        # A stream may never end.
        if not (response.status_code == 200 and response.headers["Content-Type"].startswith(STREAMS)):
            case.validate_response(response, checks=checks)


def aim(case, names):
    case.path_parameters = {
        name: EXISTING[name] if name in names else old for name, old in (case.path_parameters or {}).items()
    }


@schema.parametrize()
def test_operation(case):
    """Sends the case, and then variants that pass the first checks and so reach more code."""
    aim(case, ["sandbox"] if FORM == "container" else [])
    send(case)
    aim(case, EXISTING)
    case.query = {name: value for name, value in case.query.items() if name != "namespace"}
    case.headers = {}
    send(case)
    if case.path in VALID and isinstance(case.body, dict):
        for name, value in case.body.items():
            if (key := (case.path, name, repr(value))) not in tried:
                tried.add(key)
                case.body = {**VALID[case.path], name: value}
                send(case)
