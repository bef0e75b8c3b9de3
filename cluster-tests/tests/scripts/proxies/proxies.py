"""Runs nginx and HAProxy, with their default settings or with the files in deploy/proxies."""

import os
import re
import shutil
import signal
import socket
from pathlib import Path

from cluster import GATEWAY, NODES, Cluster, eventually

KINDS = ("nginx", "haproxy")
GATEWAYS = (GATEWAY, "gateway-2")
# The shipped files list three gateways. This machine runs none, so the proxies must skip it.
STOPPED_GATEWAY = "gateway-3"

_SHIPPED = Path(__file__).parents[4] / "deploy/proxies"


class Proxy:
    """A proxy on a machine of its own. It passes on HTTP at `url`, SSH on port 7604 and the API on 7600."""

    def __init__(self, cluster: Cluster, kind: str, machine: str, shipped: bool) -> None:
        self.cluster = cluster
        self.kind = kind
        self.machine = machine
        self.address = cluster.addresses[machine]
        self.url = f"{'https' if shipped else 'http'}://{self.address}"
        self._directory = cluster.directory / machine
        self._directory.mkdir()

        config = self._shipped_config() if shipped else _DEFAULTS[kind]
        config = re.sub(r"([\w-]+)\.internal", lambda name: cluster.addresses[name[1]], config)
        config = self._relocate_nginx(config) if kind == "nginx" else config
        (self._directory / "config").write_text(config)
        self.start()

    def start(self) -> None:
        flags = ["-g", "daemon off;", "-c"] if self.kind == "nginx" else ["-db", "-f"]
        self._process = self.cluster.spawn(self.machine, [self.kind, *flags, str(self._directory / "config")])

        def listens() -> bool:
            with socket.create_connection((self.address, 7600)):
                return True

        eventually(self.machine, listens, timeout=10)

    def kill(self) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)  # The group has nginx's workers.
        self._process.wait()

    def _shipped_config(self) -> str:
        """Changes only what needs an installed package: users, directories and the certificate."""
        certificate, key = (Path(file).read_text() for file in self.cluster.issue_certificate(self.machine))
        for name, pem in {"fullchain": certificate, "privkey": key, "combined": certificate + key}.items():
            (self._directory / f"{name}.pem").write_text(pem)
        config = (_SHIPPED / ("nginx.conf" if self.kind == "nginx" else "haproxy.cfg")).read_text()
        config = config.replace("/etc/ssl/sandkeeper", str(self._directory))
        config = config.replace("log /dev/log", "log stderr")
        return re.sub(r"(?m)^ *(user|group|chroot|pid) .*$", "", config)

    def _relocate_nginx(self, config: str) -> str:
        """An unpacked nginx lacks the directories that it was built for."""
        config = config.replace("/usr/lib/nginx/modules/ngx_stream_module.so", str(nginx_stream_module()))
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {self._directory / kind};\n" for kind in kinds)
        return config.replace("\nhttp {\n", f"\nuser root;\npid {self._directory / 'pid'};\nhttp {{\n{paths}")


def nginx_stream_module() -> Path:
    prefix = Path(shutil.which("nginx") or "nginx").resolve().parents[1]
    return prefix / "lib/nginx/modules/ngx_stream_module.so"


def _servers(line: str, machines: tuple[str, ...]) -> str:
    return "\n".join(line.replace("NAME", machine) for machine in machines)


_DEFAULTS = {
    "nginx": f"""
load_module /usr/lib/nginx/modules/ngx_stream_module.so;
events {{}}
http {{
    access_log off;
    upstream gateways {{ {_servers("server NAME.internal:7603;", GATEWAYS)} }}
    server {{ listen 80; location / {{ proxy_pass http://gateways; }} }}
}}
stream {{
    upstream ssh {{ {_servers("server NAME.internal:7604;", GATEWAYS)} }}
    server {{ listen 7604; proxy_pass ssh; }}
    upstream nodes {{ {_servers("server NAME.internal:7600;", NODES)} }}
    server {{ listen 7600; proxy_pass nodes; }}
}}
""",
    # The timeouts are those of Debian's haproxy.cfg.
    "haproxy": f"""
defaults
    timeout connect 5s
    timeout client 50s
    timeout server 50s
listen gateways
    mode http
    bind :80
    {_servers("server NAME NAME.internal:7603", GATEWAYS)}
listen ssh
    bind :7604
    {_servers("server NAME NAME.internal:7604", GATEWAYS)}
listen nodes
    bind :7600
    {_servers("server NAME NAME.internal:7600", NODES)}
""",
}
