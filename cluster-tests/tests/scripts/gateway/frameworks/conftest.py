"""The wheel, and what its adapters need on the cluster."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from environments import OFFLINE, sandkeeper, variables, write_files

# It is small, because each Compose trial copies it into its own Docker.
TASK_BASE = r"""
FROM docker-root AS debian
WORKDIR /image
RUN <<'END'
set -e
mkdir -p bin etc root usr/bin && mkdir -m 1777 tmp
cp /bin/busybox /bin/bash /bin/redis-server /bin/redis-cli bin
cp /bin/env /bin/timeout usr/bin
cp /bin/dash bin/sh
ldd bin/bash bin/redis-* | grep -o '\s/\S*' | sort -u | xargs cp -L --parents -t .
for name in $(busybox --list); do [ -e bin/$name ] || ln -s busybox bin/$name; done
printf '%s\n' root:x:0:0::/root:/bin/sh app:x:1234:1234::/tmp:/bin/sh >etc/passwd
printf '%s\n' root:x:0: app:x:1234: >etc/group
# Inspect's checks create users.
printf '%s\n' '#!/bin/sh' '[ -z "$4" ] || echo "$4:x:2000:2000::/tmp:/bin/sh" >>/etc/passwd' >bin/adduser
printf '%s\n' '#!/bin/sh' 'sed -i "/^$2:/d" /etc/passwd' >bin/userdel
chmod +x bin/adduser bin/userdel
END
FROM scratch
COPY --from=debian /image /
"""


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    """Builds and installs the wheel, and returns the variables that let Python find it."""
    source, site = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("site")
    shutil.copytree(Path(__file__).parents[5] / "deploy/python", source, dirs_exist_ok=True)
    write_files(
        source,
        dict.fromkeys(["bin/sandkeeper", "bin/sandkeeper-supervisor", "LICENSE", "THIRD-PARTY.txt"], ""),
    )
    subprocess.run(
        ["pip", "install", "--quiet", "--no-index", "--no-build-isolation", f"--target={site}", source],
        env=variables("uv", source) | {"WHEEL_VERSION": "0", "WHEEL_PLATFORM": "any"},
        check=True,
    )
    # A debug build is too large to pack.
    (site / "bin/sandkeeper").unlink()
    (site / "bin/sandkeeper").symlink_to(os.environ["SANDKEEPER_TEST_BINARY"])
    return {"PYTHONPATH": str(site)}


@pytest.fixture(scope="session")
def task_base(tmp_path_factory):
    """The image `task-base`, which has BusyBox, Bash, Redis and the user `app`."""
    # A missing image would be looked up in a public registry.
    sandkeeper("image", "get", "docker-root")
    context = tmp_path_factory.mktemp("context")
    write_files(context, {"Dockerfile": TASK_BASE})
    sandkeeper("image", "build", "--tag=task-base", context)


@pytest.fixture(scope="session")
def docker(task_base):
    """The template `docker`."""
    mirror, _ = os.environ["SANDKEEPER_TEST_WEB_SERVERS"].split(",")
    flags = ["--build-arg=PACKAGES=sudo", f"--build-arg=APT_MIRROR=deb [trusted=yes] http://{mirror}/ ./"]
    sandkeeper("template", "install", "docker", "--base-image=docker-root", *flags)
    # A debug build may take minutes to unpack the image.
    sandkeeper("run", "--deadline=10m", "--template=docker", "--", "true")


@pytest.fixture
def start(tmp_path, wheel, task_base):
    """Starts a framework's program in the test's directory, with more variables."""
    started = []
    # A background job ignores SIGINT, and its children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)

    def start(*command, **more):
        env = variables("common", tmp_path) | wheel | OFFLINE | more
        started.append(subprocess.Popen(command, cwd=tmp_path, env=env, stdin=subprocess.DEVNULL))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()
