"""A process that forks while its peer's thread sets up a connection leaves OpenSSL usable in the child."""

import os
import subprocess
import sys

import pytest
from support.tiers import long

PROGRAM = """
import os, signal, ssl, threading, time
from replikv.transport.psk import PskSession
from replikv.transport.tls import complete_handshake

def connect():
    for _ in range(10):  # OpenSSL takes the most locks the first time
        complete_handshake(PskSession(b"k" * 32, is_dialer=False), PskSession(b"k" * 32, is_dialer=True))

threading.Thread(target=connect).start()
children = []
for _ in range(8):
    if not (pid := os.fork()):
        signal.alarm(20)
        connect()
        os._exit(0)
    children.append(pid)
    time.sleep(0.001)
print(*(os.waitpid(pid, 0)[1] for pid in children))
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.parametrize("attempt", [0, 1, *map(long, range(2, 20))])
def test_a_child_that_is_forked_during_a_handshake_can_use_tls(attempt):
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=60)
    assert ["0"] * 8 == result.stdout.split()
