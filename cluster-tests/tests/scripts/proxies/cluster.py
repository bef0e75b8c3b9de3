"""A secured cluster with default settings, in which each process has a machine of its own."""

import json
import os
import shlex
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import e2b
import httpx

import image
import isolation
from network import Network

NODES = ("node-1", "node-2", "node-3")
AGENT = "agent"
GATEWAY = "gateway-1"
# A second client, with a user and a namespace of the same name.
NEIGHBOR = "neighbor"
DOMAIN = "sandboxes.test"
# The name of the template, and of one container in each namespace.
BOX = "box"


class CommandError(Exception):
    pass


def run(command: Sequence[str], stdin: bytes = b"") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=120)
    if done.returncode != 0:
        raise CommandError(f"{shlex.join(command)} exited with {done.returncode}: {done.stderr.decode()}")
    return done.stdout.decode()


def eventually(what: str, condition: Callable[[], object], timeout: float = 60, pause: float = 0.2) -> None:
    deadline = time.monotonic() + timeout
    while True:
        error = None
        try:
            if condition():
                return
        except (CommandError, OSError, httpx.TransportError) as failure:
            error = failure
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}") from error
        time.sleep(pause)


class Cluster:
    def __init__(self, network: Network) -> None:
        self.network = network
        self.addresses = network.addresses
        self.directory = isolation.directory()
        self.token = ""
        # The ID is unique, because it names cgroups, which other runs on this host share.
        self._agent_id = self.directory.name.replace("_", "-") + "-agent"
        self._ca_file = self.directory / "pki/ca.crt"
        self._admin = ["--cert-file", self.path("pki/admin/admin/tls.crt")]
        self._admin += ["--key-file", self.path("pki/admin/admin/tls.key")]

    def path(self, name: str) -> str:
        return str(self.directory / name)

    def spawn(self, machine: str, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Starts a service, which ends with the PID namespace and ignores Ctrl-C."""
        with open(self.path(f"{machine}.log"), "ab") as log:
            return subprocess.Popen(
                [*self.network.on(machine), *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def command(self, *arguments: str, user: str = "admin", servers: Sequence[str] = NODES) -> list[str]:
        """A command line of `sandkeeper` with the token of `user`."""
        return [*self._client(servers), "--token-file", self.path(f"{user}.token"), *arguments]

    def cli(self, *arguments: str, user: str = "admin") -> str:
        return run(self.command(*arguments, user=user))

    def ssh(self, machine: str, command: str, port: int = 7604) -> list[str]:
        return ["ssh", "-F", self.path("ssh_config"), "-p", str(port), self.addresses[machine], command]

    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self._ca_file)

    def http(self, url: str) -> httpx.Client:
        return httpx.Client(base_url=url, headers={"X-API-KEY": self.token}, verify=self.tls(), timeout=100)

    def e2b(self, url: str) -> e2b.Sandbox:
        return e2b.Sandbox.create(BOX, 3600, api_key=self.token, api_url=url, sandbox_url=url, domain=DOMAIN)

    def serve(self, name: str, port: int, *python_arguments: str) -> str:
        """Runs a Python server as a sandbox, and returns the host name of its public preview."""
        ports = [f"--{flag}={port}" for flag in ("port", "public-port", "ready-tcp")]
        self.cli("create", name, "--mode=strong", *ports, "--", sys.executable, *python_arguments)
        sandbox_id = json.loads(self.cli("get", name, "--output=json"))["sandbox"]["sandbox_id"]
        return f"{port}-{sandbox_id}.{DOMAIN}"

    def metric(self, node: str, name: str) -> float:
        page = httpx.get(f"http://{self.addresses[node]}:7602/metrics", timeout=30).text
        return next(float(line.split()[1]) for line in page.splitlines() if line.startswith(f"{name} "))

    def elect(self, node: str) -> None:
        def leads() -> bool:
            if self.metric(node, "sandkeeper_raft_is_leader"):
                return True
            self.cli("cluster", "transfer-leader", node)
            return False

        eventually(f"{node} to lead", leads)

    def issue_certificate(self, *machines: str) -> tuple[str, str]:
        """Returns the certificate and key files of an HTTPS server on these machines."""
        hosts = ",".join(self.addresses[machine] for machine in machines)
        run([isolation.binary(), "tls", "issue", self.path("pki"), f"node/{machines[0]}", "--host", hosts])
        return self.path(f"pki/node/{machines[0]}/tls.crt"), self.path(f"pki/node/{machines[0]}/tls.key")

    def start_gateway(self, machine: str, *flags: str) -> None:
        listeners = ["--listen=0.0.0.0:7603", "--ssh-listen=0.0.0.0:7604"]
        settings = [
            f"--domain={DOMAIN}",
            f"--ssh-template={BOX}",
            "--ssh-host-key-file",
            self.path("host_key"),
        ]
        self.spawn(machine, self.command("gateway", *listeners, *settings, *flags, user="gateway"))
        eventually(machine, lambda: run(self.ssh(machine, "echo ready")))

    def _client(self, servers: Sequence[str] = NODES) -> list[str]:
        addresses = ",".join(f"{self.addresses[server]}:7600" for server in servers)
        return [isolation.binary(), "--servers", addresses, "--ca-file", str(self._ca_file)]

    def _start_nodes(self) -> None:
        names = [f"--node={node}={self.addresses[node]}" for node in NODES]
        run([isolation.binary(), "tls", "init", self.path("pki"), *names])
        os.environ["SSL_CERT_FILE"] = str(self._ca_file)  # For E2B's SDK.
        peers = ",".join(f"{self.addresses[node]}:7601" for node in NODES)
        for node in NODES:
            address = self.addresses[node]
            flags = {
                "name": node,
                # /run is a tmpfs, which keeps the disk out of the measurements.
                "data-dir": f"/run/{node}",
                "tls-dir": self.path(f"pki/node/{node}"),
                "listen-api": f"{address}:7600",
                "listen-peer": f"{address}:7601",
                "listen-http": f"{address}:7602",
                "join": peers,
                "bootstrap-expect": str(len(NODES)),
                "volume-store": self.path("store"),
            }
            self.spawn(node, [isolation.binary(), "server", *_flags(flags)])
        eventually("a leader", lambda: run([*self._client(), *self._admin, "token", "list"]) is not None)

    def _create_credentials(self) -> None:
        for user, flags in {
            "admin": ["--role=admin", "--e2b"],
            "gateway": ["--role=gateway", "--grant=process", "--grant=host-network"],
            NEIGHBOR: ["--role=user", f"--namespace={NEIGHBOR}"],
        }.items():
            file = self.directory / f"{user}.token"
            file.touch(0o600)
            file.write_text(run([*self._client(), *self._admin, "token", "create", user, *flags]))
        self.token = Path(self.path("admin.token")).read_text().strip()

        for key in ("user_key", "host_key"):
            run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.path(key)])
        self.cli("ssh-key", "add", self.path("user_key.pub"))
        Path(self.path("known_hosts")).write_text("* " + Path(self.path("host_key.pub")).read_text())
        options = {
            "BatchMode": "yes",
            "IdentityAgent": "none",
            "IdentityFile": self.path("user_key"),
            "UserKnownHostsFile": self.path("known_hosts"),
            "UpdateHostKeys": "no",
            # Debian turns these keepalives on in batch mode, and they would hide a proxy's timeout.
            "ServerAliveInterval": "0",
            # OpenSSH's default costs more CPU time than a round trip takes.
            "KexAlgorithms": "curve25519-sha256",
        }
        Path(self.path("ssh_config")).write_text("".join(f"{k} {v}\n" for k, v in options.items()))

    def _start_agent(self) -> None:
        agent_id = self._agent_id
        tls_dir = self.path("pki/agent")
        run([isolation.binary(), "tls", "issue", self.path("pki"), f"agent/{agent_id}", "--out", tls_dir])
        flags = {
            "agent-id": agent_id,
            "servers": ",".join(f"{self.addresses[node]}:7600" for node in NODES),
            "data-dir": self.path(AGENT),
            "tls-dir": tls_dir,
            "runtime": "oci",
            "host-programs": "true",
            "store-access": "relay",
            "slots": "64",
            "on-pressure": "ignore",
        }
        self.spawn(AGENT, [isolation.binary(), "agent", *_flags(flags)])
        eventually("the agent", lambda: "READY" in self.cli("agents", "list"))

    def _create_boxes(self) -> None:
        archive = image.build(self.directory / "image")
        for user in ("admin", NEIGHBOR):
            self.cli("image", "import", archive, "--name=busybox", user=user)
            self.cli("template", "create", BOX, "--image=busybox", "--", ":pause", user=user)
            self.cli("create", BOX, f"--template={BOX}", "--mode=strong", "--deadline=1m", user=user)

    def _remove_cgroups(self) -> None:
        """They would outlive the namespaces. The agent removes those of terminated sandboxes."""
        for user in ("admin", NEIGHBOR):
            with suppress(CommandError):
                listed = json.loads(self.cli("list", "--output=json", user=user)).get("sandboxes", [])
                self.cli("terminate", "--grace=0s", "--wait", *(box["name"] for box in listed), user=user)
        for hierarchy in ("", "*/"):  # Version 2, and the controllers of version 1.
            for top in Path("/sys/fs/cgroup").glob(f"{hierarchy}sandkeeper/{self._agent_id}-*"):
                for cgroup, _, _ in os.walk(top, topdown=False):
                    with suppress(OSError):
                        os.rmdir(cgroup)

    def _print_logs(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            print(f"--- {log.name}", *lines[-10:], sep="\n", file=sys.stderr)

    @classmethod
    @contextmanager
    def start(cls, *more_machines: str) -> Iterator["Cluster"]:
        """Starts the control nodes, the agent and the containers. The caller starts the gateways."""
        cluster = cls(Network([*NODES, AGENT, NEIGHBOR, GATEWAY, *more_machines]))
        try:
            (cluster.directory / "store").mkdir()
            cluster._start_nodes()
            cluster._create_credentials()
            cluster._start_agent()
            cluster._create_boxes()
            yield cluster
        except Exception:
            cluster._print_logs()
            raise
        finally:
            cluster._remove_cgroups()


def _flags(values: dict[str, str]) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items()]
