"""Starts the cluster in each worker of gunicorn, after the fork. Gunicorn reads this file by itself."""

import os
import signal
import threading


def post_worker_init(worker):
    from app import cluster

    cluster.start()
    threading.Thread(target=end_without, args=[cluster], daemon=True).start()


def end_without(cluster):
    """If the peer fails, by its disk for example, end this worker. Gunicorn starts another one."""
    cluster.lost.wait()
    os.kill(os.getpid(), signal.SIGTERM)


def worker_exit(server, worker):
    from app import cluster

    cluster.close()
