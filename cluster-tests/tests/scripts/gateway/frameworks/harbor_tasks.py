"""Harbor tasks. Each scores 1 only if the environment honours what its name says."""

import json
import os

ONE, OTHER = os.environ["SANDKEEPER_TEST_WEB_SERVERS"].split(",")
PRELUDE = """#!/bin/bash
set -eux
reaches() { timeout 30 wget -qO- "http://$1/" | grep -q world; }
misses() { ! timeout 3 wget -qO- "http://$1/"; }
limit() { cd /sys/fs/cgroup; cat "$1" || cat "$2"; }
"""
LIMITS = "[environment]\ncpus = 0.5\nmemory_mb = 256\n"
HAS_LIMITS = """
[ $(limit memory.max memory/memory.limit_in_bytes) = $((256 << 20)) ]
[[ $(limit cpu.max cpu/cpu.cfs_quota_us) =~ ^50000( |$) ]]
"""
PHASES = f"""
[environment]
network_mode = "no-network"
[agent]
network_mode = "allowlist"
allowed_hosts = ["{ONE}"]
[verifier]
network_mode = "public"
"""


def task(solution, test="", settings="", steps="", compose=None, files=None):
    environment = {"Dockerfile": f"FROM task-base\n{steps}", "docker-compose.yaml": compose, **(files or {})}
    return {
        "task.toml": f'version = "1.0"\n{settings}',
        "instruction.md": "Run the solution.\n",
        "solution/solve.sh": f"{PRELUDE}{solution}\ntouch /tmp/solved\n",
        "tests/test.sh": f"{PRELUDE}[ -e /tmp/solved ]\n{test}\necho 1 >/logs/verifier/reward.txt\n",
        **{f"environment/{name}": text for name, text in environment.items() if text},
    }


SINGLE = {
    "workdir-user-env": task(
        '[ "$PWD $(id -un) $COLOR ${PATH%%:*}" = "/srv/app app red /opt/bin" ]',
        test="[ $(id -un) = root ]",
        settings='[verifier]\nuser = "root"',
        steps="WORKDIR /srv/app\nUSER app\nENV COLOR=red PATH=/opt/bin:$PATH",
    ),
    "stages": task(
        '[ "$(ls /out)" = kept.txt ]',
        steps="COPY *.txt /in/\nFROM task-base\nCOPY --from=0 /in /out",
        files={"kept.txt": "1", "ignored.txt": "2", ".dockerignore": "ignored.txt"},
    ),
    "entrypoint": task(
        '[ "$(cat /started)" = "from-the-host" ]',
        settings='[environment.env]\nAPI_KEY = "${HOST_VALUE}"\n'
        '[environment.healthcheck]\ncommand = "ls /started"',
        steps='COPY start /\nENTRYPOINT ["sh", "/start"]',
        files={"start": 'echo "$API_KEY" >/started; exec "$@"'},
    ),
    "prebuilt": task(
        '[ "$PWD $(cat data)" = "/work 7" ]; cp data /logs/artifacts; ln -s /etc/passwd /logs/artifacts/link',
        settings='[environment]\ndocker_image = "task-base"\nworkdir = "/work"',
        files={"Dockerfile": None, "data": "7"},
    ),
    "limits": task(HAS_LIMITS, settings=LIMITS),
    "no-network": task(
        f"misses {ONE}; grep world /index.html",
        settings='[environment]\nnetwork_mode = "no-network"',
        steps=f"RUN wget http://{ONE}/index.html",
    ),
    "network-phases": task(f"reaches {ONE}; misses {OTHER}", test=f"reaches {OTHER}", settings=PHASES),
}

REDIS = """
services:
  main:
    depends_on: {db: {condition: service_healthy}}
  db:
    image: task-base
    command: redis-server --protected-mode no --dir /tmp
    volumes: [./Dockerfile:/read-only:ro]
    healthcheck: {test: redis-cli ping, interval: 2s, retries: 30}
"""
COLLECT = """
artifacts = [{source = "/tmp/dump.rdb", service = "db"}]
[[verifier.collect]]
service = "db"
command = "redis-cli save"
"""
WEB = """
services:
  web:
    build: {context: web, args: {PAGE: "$$5 ${HOST_VALUE}"}}
    volumes: [./static:/www/static:ro]
"""
SEED = """
services:
  main:
    volumes: [shared:/shared:ro]
  seed:
    image: task-base
    env_file: seed.env
    environment: [HOST_VALUE]
    command: sh -c 'echo $$SEED-$$HOST_VALUE >/shared/seed'
    volumes: [shared:/shared]
volumes: {shared: }
"""

COMPOSE = {
    "redis": task(
        f'{HAS_LIMITS}redis-cli -h db set place "$PWD $(id -un)"',
        test='[ "$(redis-cli -h db get place)" = "/srv app" ]',
        settings=COLLECT + LIMITS,
        steps="WORKDIR /srv\nUSER app",
        compose=REDIS,
    ),
    "web-without-egress": task(
        f"""[ "$(wget -qO- web/ web/static/a)" = '$5 from-the-host mounted' ]; misses {ONE}""",
        settings='[environment]\nnetwork_mode = "no-network"',
        compose=WEB,
        files={
            "web/Dockerfile": 'FROM task-base\nARG PAGE\nWORKDIR /www\nRUN printf "$PAGE " >index.html\n'
            "HEALTHCHECK --interval=2s --retries=30 CMD wget -qO- 127.0.0.1\nCMD httpd -f",
            "static/a": "mounted",
        },
    ),
    "volume-and-phases": task(
        f"grep 42-from-the-host /shared/seed; reaches {ONE}; misses {OTHER}",
        test=f"reaches {OTHER}",
        settings=PHASES,
        compose=SEED,
        files={"seed.env": "SEED=42"},
    ),
}


def reserving(*devices, service="main", **keys):
    deploy = {"resources": {"reservations": {"devices": devices}}}
    return json.dumps({"services": {service: {"deploy": deploy, **keys}}})


def has(gpus, disks=0):
    """The first line of a stand-in device is its name."""
    count = 'count() { for node in /dev/$1[0-9]; do head -n1 $node; done | grep -c "^$1"; }'
    return f'{count}; [ "$(count nvidia) $(count disk)" = "{gpus} {disks}" ]'


ONE_GPU = "[environment]\ngpus = 1\n"
NVIDIA = {"driver": "nvidia", "count": 2, "capabilities": ["gpu", "utility"]}
DISK = {"driver": "cdi", "count": 1, "capabilities": ["example.com/disk"]}

DEVICES = {
    "none": task(has(0)),
    "gpus": task(has(1), settings=f'{ONE_GPU}gpu_types = ["H100"]'),
    "compose-wins": task(has(2), settings=ONE_GPU, compose=reserving(NVIDIA)),
    "gpus-and-disk": task(has(1, disks=1), settings=ONE_GPU, compose=reserving(DISK)),
    "short": task(has(1), compose="services: {main: {gpus: [{count: 1}]}}"),
}

# By a part of the error.
UNAVAILABLE_DEVICES = {
    "`device_ids`": task("true", compose=reserving({"driver": "cdi", "device_ids": ["nvidia.com/gpu=0"]})),
    "set `count`": task("true", compose="services: {main: {gpus: all}}"),
    "gpus 3": task("true", settings="[environment]\ngpus = 3"),
    "service main: Docker": task("true", settings=ONE_GPU, compose=REDIS),
    "service db: Docker": task("true", compose=reserving(NVIDIA, service="db", image="task-base")),
}
