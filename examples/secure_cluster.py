"""Secure a three-peer cluster against outsiders with a shared secret and TLS. Each peer has its own certificate.

In this example, all peers run in one process, and the openssl command generates the certificates. If openssl is not
installed, only the secret is used. In a real application, your own certificate authority issues the certificates.
"""

import asyncio
import logging
import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

from replikv.aio import AuthenticationError, Cluster, TcpTransport, TlsFiles

MEMBERS = {"a": "127.0.0.1:7031", "b": "127.0.0.1:7032", "c": "127.0.0.1:7033"}


def openssl(directory: Path, command: str) -> None:
    subprocess.run(["openssl", *command.split()], cwd=directory, check=True, capture_output=True, timeout=60)


def make_certificates(directory: Path) -> None:
    """Create a certificate authority, and issue each peer a certificate that lists the peer's node id and host."""
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    openssl(directory, f"req -x509 {new_key} -keyout ca.key -out ca.pem -subj /CN=authority -days 30")
    for node_id, address in MEMBERS.items():
        host = address.rpartition(":")[0]
        (directory / f"{node_id}.ext").write_text(f"subjectAltName = DNS:{node_id}, IP:{host}\n")
        openssl(directory, f"req -new {new_key} -keyout {node_id}.key -out {node_id}.csr -subj /CN={node_id}")
        openssl(
            directory,
            f"x509 -req -in {node_id}.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out {node_id}.pem"
            f" -extfile {node_id}.ext -days 30",
        )


async def main(directory: Path) -> None:
    secret = secrets.token_urlsafe(32)  # in production, generate it once and read it from a file or the environment
    with_tls = shutil.which("openssl") is not None
    if with_tls:
        await asyncio.to_thread(make_certificates, directory)

    def transport(node_id: str, secret: str = secret) -> TcpTransport:
        if not with_tls:
            return TcpTransport(secret=secret)
        files = TlsFiles(directory / f"{node_id}.pem", directory / f"{node_id}.key", directory / "ca.pem")
        return TcpTransport(secret=secret, tls=files, tls_names=True)  # replacing the files renews the certificate

    async with (
        Cluster("a", members=MEMBERS, transport=transport("a")) as a,
        Cluster("b", members=MEMBERS, transport=transport("b")) as b,
        Cluster("c", members=MEMBERS, transport=transport("c")),
    ):
        await a.store.put("flags/dark-mode", True)
        print("b reads", await b.store.get("flags/dark-mode"), "over", "TLS" if with_tls else "sealed frames")

        nothing, stolen = TcpTransport(), transport("c", secret="a guess of 16 bytes or more")
        for credentials, wrong in (("without credentials", nothing), ("with a stolen certificate", stolen)):
            try:
                async with Cluster("d", address="127.0.0.1:7034", join=[MEMBERS["a"]], transport=wrong):
                    print("d has joined")
            except AuthenticationError as error:
                print(f"d {credentials} was refused: {error}")
        print("members:", sorted(a.status().members))


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
