"""How the images of a Compose project reach the Docker of a trial."""

import json
import subprocess
from pathlib import Path

import pytest
from environments import sandboxes, sandkeeper, variables, write_files

TRIALS = Path(__file__).with_name("compose_trials.py")
DOCKERFILE = r"""
FROM docker-root AS debian
FROM task-base
COPY --from=debian /usr/sbin/setcap /usr/sbin/getcap /bin/
COPY --from=debian /usr/lib/*-gnu/libcap.so.2 /lib/
RUN mkdir -p /files/replaced /data && touch /files/removed /files/replaced/old && echo seed >/data/seed
RUN <<'END'
set -e
cd /files
rm -r removed replaced && mkdir -m 1770 replaced && chown 1234:99 replaced
echo text >setuid && chown 1234:1234 setuid && chmod 4755 setuid && ln setuid hard
echo text >capable && setcap cap_net_raw=ep capable
ln -s missing link && mkfifo fifo && touch 'a b' .hidden
END
ENV COLOR=red
WORKDIR /files
VOLUME /data
USER app:99
STOPSIGNAL SIGINT
HEALTHCHECK --interval=1s CMD true
ENTRYPOINT ["sleep"]
CMD ["infinity"]
"""
# What a task sees of its image. The second trial would find the first one's file.
OBSERVE = """
find /files /data /bin /.placeholder 2>/dev/null | sort | while read -r file; do
  stat -c '%N %F %a %u:%g' "$file"
  [ -d "$file" ] || stat -c '%s %h %Y' "$file"
done
stat -c %d / /files/* /bin/sh | uniq | wc -l
cat setuid /data/seed; getcap capable; id; echo $COLOR $PWD
ls /tmp; touch /tmp/left
"""
CONFIGURATION = "docker image inspect -f '{{json .Config}}' $(docker images -q)"
# For each image, whether it has its real layers.
WAYS = "for id in $(docker images -q); do docker save $id >/dev/null 2>&1 && echo loaded || echo copied; done"
MAIN = {"image": "task-base", "command": "sleep infinity"}


@pytest.fixture
def trials(docker, wheel, tmp_path):
    def run(services, *flags, **more):
        write_files(tmp_path, {"Dockerfile": DOCKERFILE, "compose.json": json.dumps({"services": services})})
        env = variables("common", tmp_path) | wheel | more
        output = subprocess.check_output(["python", TRIALS, tmp_path / "compose.json", *flags], env=env)
        assert sandboxes() == []
        return [json.loads(line) for line in output.splitlines()]

    return run


def ways(trials, services, **more):
    (trial,) = trials(services, f"--in-sandbox={WAYS}", **more)
    return sorted(trial["sandbox"].split())


def test_a_copied_image_equals_a_loaded_one_in_every_trial(trials):
    services = {"main": {"build": "."}}
    scripts = [f"--in-main={OBSERVE}", f"--in-sandbox={CONFIGURATION}; {WAYS}"]
    (loaded,) = trials(services, "--load", *scripts)
    assert "capable cap_net_raw=ep" in loaded["main"] and "regular file 4755 1234:1234" in loaded["main"]
    assert "Healthcheck" in loaded["sandbox"] and loaded["sandbox"].endswith("\nloaded")
    first, second = trials(services, "--trials=2", *scripts)
    assert first["main"] == second["main"] == loaded["main"]
    assert first["sandbox"] == second["sandbox"] == loaded["sandbox"].replace("\nloaded", "\ncopied")


def test_images_beyond_the_limit_of_mounts_are_loaded(trials):
    def service(number):
        dockerfile = f"FROM scratch\nCOPY --from=task-base /bin/busybox /sleep\nENV N={number}"
        return {"build": {"dockerfile_inline": dockerfile}, "command": "/sleep 600", "network_mode": "none"}

    services = {"main": MAIN} | {f"other{number}": service(number) for number in range(8)}
    assert ways(trials, services) == ["copied"] * 8 + ["loaded"]


def test_a_service_that_uses_docker_gets_real_layers(trials):
    assert ways(trials, {"main": MAIN | {"volumes": ["/var/run/docker.sock:/docker.sock"]}}) == ["loaded"]


def test_another_storage_driver_gets_real_layers(trials):
    flags = json.dumps({"env": {"DOCKER_OPTS": "--storage-driver=vfs"}})
    assert ways(trials, {"main": MAIN}, SANDKEEPER_EVAL_SANDBOX=flags) == ["loaded"]


def test_a_template_keeps_its_own_mounts(trials):
    sandkeeper("template", "update", "docker", "--mount-image=task-base:/own")
    try:
        (trial,) = trials({"main": MAIN}, f"--in-sandbox=ls /own/bin/sh; {WAYS}")
    finally:
        sandkeeper("template", "update", "docker", "--unset=mount-image")
    assert trial["sandbox"].split() == ["/own/bin/sh", "loaded"]


def test_images_are_loaded_if_the_cluster_refuses_to_mount_them(trials):
    # An image cannot be mounted above a volume.
    sandkeeper("volume", "create", "inner", "--size=32MiB")
    flags = json.dumps({"volume": "inner:/mnt/eval-images/0/inner"})
    assert ways(trials, {"main": MAIN}, SANDKEEPER_EVAL_SANDBOX=flags) == ["loaded"]
