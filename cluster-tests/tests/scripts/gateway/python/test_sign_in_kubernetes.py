"""A service account signs in with a token of a real kube-apiserver."""

import subprocess

from sign_in_harness import CLUSTER, PORTS, Machine, admin_machine, daemon, wait_for

ISSUER = "https://kubernetes.default.svc.cluster.local"


def test_a_service_account_creates_a_sandbox(tmp_path):
    api, etcd, peer = (f"127.0.0.1:{port}" for port in PORTS)
    key = tmp_path / "accounts.key"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    (tmp_path / "tokens").write_text("secret,admin,admin,system:masters\n")
    store = f"""etcd --data-dir {tmp_path}/etcd --listen-client-urls http://{etcd} --advertise-client-urls http://{etcd}
        --listen-peer-urls http://{peer}"""
    server = f"""kube-apiserver --etcd-servers http://{etcd} --cert-dir {tmp_path} --bind-address 127.0.0.1
        --advertise-address 127.0.0.1 --endpoint-reconciler-type none --secure-port {PORTS[0]}
        --token-auth-file {tmp_path}/tokens --authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/24
        --service-account-issuer {ISSUER} --service-account-key-file {key}
        --service-account-signing-key-file {key}"""

    def kubectl(line):
        common = f"""kubectl --kubeconfig /dev/null --cache-dir {tmp_path}/cache --server https://{api}
            --token secret --certificate-authority {tmp_path}/apiserver.crt"""
        return subprocess.run(f"{common} {line}".split(), capture_output=True, text=True, check=False).stdout

    with daemon(store.split(), tmp_path / "etcd.log"), daemon(server.split(), tmp_path / "server.log"):
        wait_for(lambda: kubectl("create serviceaccount runner"))
        (tmp_path / "keys.json").write_text(kubectl("get --raw /openid/v1/jwks"))
        (tmp_path / "right.jwt").write_text(kubectl("create token runner --audience sandkeeper"))
        (tmp_path / "wrong.jwt").write_text(kubectl("create token runner"))

    rule = "kubernetes.io.namespace=default && sub=*:runner => user namespace=ci grant=process"
    admin = admin_machine(tmp_path / "admin")
    keys = f"--keys-file {tmp_path}/keys.json"
    admin.run(f"issuer add k8s --url {ISSUER} --audience sandkeeper {keys} --rule '{rule}'")
    pod = Machine(tmp_path / "pod", SANDKEEPER_JWT_FILE=f"{tmp_path}/right.jwt")
    pod.run(f"{CLUSTER} create job --mode strong -- sleep 600")
    assert "k8s:system:serviceaccount:default:runner" in admin.run("get job -n ci")
    assert list(pod.directory.iterdir()) == []
    code, _, errors = pod.attempt(f"{CLUSTER} list --jwt-file {tmp_path}/wrong.jwt")
    assert code == 1 and "claim aud" in errors, errors
    admin.run("terminate job -n ci")
