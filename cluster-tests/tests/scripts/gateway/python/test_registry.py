"""skopeo and buildah against the registry endpoint. The pushed images run on an `oci` agent."""

import json
import os
import subprocess
from pathlib import Path

import pytest

HOST = os.environ["E2B_API_URL"].removeprefix("http://")
REGISTRY = f"docker://{HOST}"
ARCHIVE = f"oci-archive:{os.environ['SANDKEEPER_TEST_ARCHIVE']}"
COPY = "skopeo --insecure-policy copy --src-tls-verify=false --dest-tls-verify=false"
BUILDAH = "buildah --root storage --runroot run --storage-driver vfs"
PLAIN = "--tls-verify=false"


def run(line, error=None):
    """Returns a command's output. With `error`, the command must fail with that text."""
    ended = subprocess.run(line.split(), capture_output=True, text=True, timeout=120)
    assert (ended.returncode != 0 and error in ended.stderr) if error else ended.returncode == 0, ended.stderr
    return ended.stdout.strip()


def cli(line):
    return run(f"{os.environ['SANDKEEPER_TEST_BINARY']} {line}")


def log_in(token, error=None):
    run(f"skopeo login {PLAIN} -u anyone -p {token} {HOST}", error)


def hello(image):
    # A create of a missing image would turn to a public registry.
    cli(f"image get {image}")
    return cli(f"run --image {image} --network none -- cat /hello")


def contents(directory):
    return {file.name: file.read_bytes() for file in Path(directory).iterdir()}


@pytest.fixture(autouse=True)
def logged_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REGISTRY_AUTH_FILE", str(tmp_path / "auth.json"))
    log_in(os.environ["E2B_API_KEY"])


@pytest.mark.parametrize(("form", "name"), [("oci", "templates"), ("v2s2", "sandboxes/app")])
def test_push_run_pull_and_delete(form, name):
    run(f"{COPY} --format {form} --dest-compress {ARCHIVE} dir:pushed")
    run(f"{COPY} dir:pushed {REGISTRY}/{name}:1")
    assert hello(f"{name}:1") == "pushed"
    run(f"{COPY} {REGISTRY}/{name}:1 {REGISTRY}/copy:{form}")
    assert json.loads(run(f"skopeo list-tags {PLAIN} {REGISTRY}/{name}"))["Tags"] == ["1"]
    run(f"skopeo delete {PLAIN} {REGISTRY}/{name}:1")
    run(f"skopeo inspect {PLAIN} {REGISTRY}/{name}:1", "manifest unknown")
    cli("image prune --older-than 0s")
    run(f"{COPY} {REGISTRY}/copy:{form} dir:pulled")
    assert contents("pulled") == contents("pushed")


@pytest.mark.parametrize("form", ["oci", "v2s2"])
def test_buildah_and_indexes(form):
    run(f"{COPY} {ARCHIVE} {REGISTRY}/parent")
    container = run(f"{BUILDAH} from {PLAIN} {REGISTRY}/parent")
    for name in ["native", "foreign"]:
        Path("hello").write_text(name)
        run(f"{BUILDAH} copy {container} hello /hello")
        run(f"{BUILDAH} commit {container} localhost/{name}")
        run(f"{BUILDAH} config --arch s390x {container}")
    run(f"{BUILDAH} push {PLAIN} --format {form} localhost/native {REGISTRY}/built:{form}")
    assert hello(f"built:{form}") == "native"

    run(f"{BUILDAH} manifest create localhost/both")
    for name in ["foreign", "native"]:
        run(f"{BUILDAH} manifest add localhost/both containers-storage:localhost/{name}")
    run(f"{BUILDAH} manifest push {PLAIN} --all --format {form} localhost/both {REGISTRY}/both:{form}")
    run(f"{COPY} --all {REGISTRY}/both:{form} dir:first")
    cli(f"image delete both:{form}")
    cli("image prune --older-than 0s")
    run(f"{COPY} --all dir:first {REGISTRY}/again:{form}")
    cli("image prune --older-than 0s")
    run(f"{COPY} --all {REGISTRY}/again:{form} dir:second")
    assert contents("second") == contents("first")
    assert len(json.loads(contents("second")["manifest.json"])["manifests"]) == 2
    assert hello(f"again:{form}") == "native"


def test_an_image_that_the_cluster_built_can_be_pulled():
    run(f"{COPY} {ARCHIVE} {REGISTRY}/parent")
    Path("context").mkdir()
    Path("context/Dockerfile").write_text("FROM parent\nRUN echo built >/hello")
    cli("image build -t child --network none context")
    container = run(f"{BUILDAH} from {PLAIN} {REGISTRY}/child")
    assert Path(run(f"{BUILDAH} mount {container}"), "hello").read_text() == "built\n"


def test_credentials_namespaces_and_quota():
    private = f"{REGISTRY}/private"
    run(f"{COPY} {ARCHIVE} {private}")
    log_in("skt_wrong", "invalid username/password")
    run(f"{COPY} --dest-no-creds {ARCHIVE} {private}", "unauthorized")
    run(f"{COPY} --src-no-creds {private} dir:pulled", "token of the cluster")

    log_in(cli("token create tenant --role user -n other"))
    run(f"{COPY} {private} dir:pulled", "manifest unknown")
    cli("quota set -n other --storage 100KiB")
    run(f"{COPY} {ARCHIVE} {private}", "quota")
    cli("quota set -n other --storage 100MiB")
    run(f"{COPY} {ARCHIVE} {private}")
    cli("image get private -n other")
