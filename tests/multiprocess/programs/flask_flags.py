"""The feature flag service that test_flask_flags.py runs as three gunicorn servers."""

import os

import flask

from replikv.blocking import Cluster

cluster = Cluster.from_env()
cluster.start()
application = flask.Flask(__name__)


@application.get("/flags/<name>")
def read(name: str) -> flask.Response:
    flags = cluster.store.local  # this process's in-memory replica
    return flask.jsonify(flags.get(f"flags/{name}", False))


@application.put("/flags/<name>")
def write(name: str) -> flask.Response:
    cluster.store[f"flags/{name}"] = flask.request.get_json()  # returns once two hosts have written it to disk
    return flask.jsonify("stored")


@application.get("/ready")
def ready() -> tuple[dict[str, object], int]:
    """Report readiness to the load balancer."""
    return {"leader": cluster.status().leader, "worker": os.getpid()}, 200 if cluster.ready() else 503
