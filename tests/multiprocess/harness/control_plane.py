"""A real Kubernetes API server and scheduler on loopback. There are no kubelets or controllers, so no pod ever runs."""

import contextlib
import json
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import trustme
from support.polling import wait_until

from replikv.demo.ports import HOST, free_ports

PROGRAMS = ("etcd", "kube-apiserver", "kube-scheduler")


@contextlib.contextmanager
def control_plane(directory: Path) -> Iterator[httpx.Client]:
    """Yield an administrator's client. Each program writes its log to the directory."""
    port, *etcd_ports = free_ports(3)
    etcd, etcd_peer = (f"http://{HOST}:{each}" for each in etcd_ports)
    server, token = f"https://{HOST}:{port}", secrets.token_hex()
    write_credentials(directory, server, token)

    with contextlib.ExitStack() as stack:

        def start(command: str) -> None:
            words = command.split()
            with (directory / f"{words[0]}.log").open("wb") as log:
                process = stack.enter_context(subprocess.Popen(words, cwd=directory, stdout=log, stderr=log))
            stack.callback(process.kill)

        start(f"etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={etcd_peer}")
        start(
            f"kube-apiserver --etcd-servers={etcd} --bind-address={HOST} --advertise-address={HOST}"
            f" --secure-port={port} --tls-cert-file=server.pem --tls-private-key-file=server.key"
            f" --token-auth-file=tokens.csv --service-account-issuer={server} --service-account-key-file=server.key"
            " --service-account-signing-key-file=server.key --endpoint-reconciler-type=none"
            " --disable-admission-plugins=ServiceAccount,TaintNodesByCondition"  # these rely on controllers
        )
        client = httpx.Client(
            base_url=server,
            headers={"Authorization": f"Bearer {token}"},
            verify=ssl.create_default_context(cafile=directory / "ca.pem"),
            timeout=60,
            trust_env=False,
        )
        stack.enter_context(client)
        wait_until(lambda: is_ready(client))
        start("kube-scheduler --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false")
        yield client


def write_credentials(directory: Path, server: str, token: str) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert(HOST)
    authority.cert_pem.write_to_path(directory / "ca.pem")
    certificate.cert_chain_pems[0].write_to_path(directory / "server.pem")
    certificate.private_key_pem.write_to_path(directory / "server.key")
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n", "utf-8")
    config = {
        "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": "ca.pem"}}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(json.dumps(config), "utf-8")


def is_ready(client: httpx.Client) -> bool:
    try:
        return client.get("/readyz").is_success
    except httpx.TransportError:
        return False
