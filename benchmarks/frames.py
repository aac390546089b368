"""Measure the overhead of a shared secret and TLS by sending frames over loopback between two in-process transports."""

import logging
import shutil
import ssl
import statistics
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import structlog
import trio

from benchmarks.results import Cell, Section
from replikv import Settings, TcpTransport
from replikv.testing.transport_suite.fixture import RecordingReceiver

__all__ = ["SECRET", "make_certificate", "measure_frames", "run_frames", "tls_contexts"]

KINDS: Final = ("plain", "secret", "TLS", "both")
SIZES: Final = (100, 1_000, 10_000, 100_000, 1_000_000)
SECRET: Final = "a secret for a benchmark only"


def measure_frames(directory: Path, *, rounds: int, frames: int) -> Section:
    """Measure the CPU time per frame for each frame size and security mode."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    kinds = KINDS if shutil.which("openssl") else KINDS[:2]
    tls = None
    if len(kinds) > 2:
        make_certificate(directory)
        tls = tls_contexts(directory)
    rows: list[list[Cell]] = []
    for size in SIZES:
        count = max(20, min(frames, 50_000_000 // size))
        for words, one_by_one in (("ping-pong", True), ("streamed", False)):
            taken: dict[str, list[float]] = {kind: [] for kind in kinds}
            for _ in range(rounds):
                for kind in kinds:
                    given: dict[str, Any] = {}
                    if kind in ("secret", "both"):
                        given["secret"] = SECRET
                    if kind in ("TLS", "both"):
                        given["tls"] = tls
                    taken[kind].append(trio.run(run_frames, given, size, count, size if one_by_one else None))
            medians = {kind: statistics.median(values) for kind, values in taken.items()}
            rows.append([size, words, *(medians[kind] * 1e6 for kind in kinds)])
            rows[-1] += [medians[kind] / medians["plain"] for kind in kinds[1:]]
    return Section(
        "CPU time per frame between two peers, in µs",
        'Summed over both peers. "ping-pong" is one round trip at a time; "streamed" is many frames in one direction.',
        ("bytes", "frames", *kinds, *(f"{kind} / plain" for kind in kinds[1:])),
        rows,
    )


async def run_frames(credentials: Mapping[str, Any], size: int, count: int, answer_size: int | None) -> float:
    """Return the CPU time per frame in seconds, summed over sender and receiver.

    Each frame waits for a reply of ``answer_size`` bytes. If that is None, frames are streamed without replies.
    """
    names = ("a", "b")
    transports = {name: TcpTransport(**credentials) for name in names}
    receivers = {name: RecordingReceiver(name) for name in names}
    frame, left, done = bytes(size), count, trio.Event()
    one_by_one = answer_size is not None
    answer_frame = bytes(answer_size or 0)

    def answer(_node_id: str, _received: bytes) -> None:
        transports["b"].send("a", answer_frame)

    def count_down(_node_id: str, _received: bytes) -> None:
        nonlocal left
        left -= 1
        if not left:
            done.set()
        elif one_by_one:
            transports["a"].send("b", frame)

    receivers["a"].on_frame = count_down
    receivers["b"].on_frame = answer if one_by_one else count_down
    async with trio.open_nursery() as nursery:
        for name, other in (("a", "b"), ("b", "a")):

            async def run(task_status: trio.TaskStatus[str], name: str = name) -> None:
                await transports[name].run(
                    receivers[name], listen="127.0.0.1:0", settings=Settings(), task_status=task_status
                )

            address = await nursery.start(run)
            transports[other].set_peer(name, address)
        for name, other in (("a", "b"), ("b", "a")):
            await receivers[name].wait_event("connected", other)
        began = time.process_time()
        if one_by_one:
            transports["a"].send("b", frame)
        else:
            for _ in range(count):
                while not transports["a"].send("b", frame):
                    await trio.lowlevel.checkpoint()
        await done.wait()
        taken = time.process_time() - began
        nursery.cancel_scope.cancel()
    return taken / count


def make_certificate(directory: Path) -> None:
    """Write a certificate and private key for :func:`tls_contexts`. Requires the ``openssl`` command."""
    certificate, key = directory / "cert.pem", directory / "key.pem"
    subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"),
            *("-subj", "/CN=benchmark", "-addext", "subjectAltName=IP:127.0.0.1"),
            *("-keyout", str(key), "-out", str(certificate)),
        ],
        check=True,
        capture_output=True,
    )


def tls_contexts(directory: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return server and client TLS contexts that both present and trust the same certificate."""
    certificate, key = directory / "cert.pem", directory / "key.pem"
    pair = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    for context in pair:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(certificate)
        context.load_cert_chain(certificate, key)
    return pair
