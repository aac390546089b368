"""The Celery application. Its queue is a directory, so that the example needs no broker."""

import os

from celery import Celery, signals
from django.conf import settings
from shop.cluster import cluster

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

queue = settings.DATA_DIR / "queue"
queue.mkdir(exist_ok=True)
app = Celery("shop", broker="filesystem://", include=["shop.tasks"])
app.conf.broker_transport_options = dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], str(queue))


@signals.worker_init.connect
@signals.worker_process_init.connect
def start_cluster(**kwargs):
    """A Celery worker never imports wsgi.py, so it starts the cluster here."""
    try:
        cluster.start()
    except Exception as exc:  # Celery would ignore it, and run tasks with the default settings
        raise SystemExit(exc) from exc
