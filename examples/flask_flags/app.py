"""Feature flags for a Flask application that runs on three hosts. Each host reads the flags from its own memory.

    pip install flask gunicorn
    export REPLIKV_MEMBERS=a=127.0.0.1:7100,b=127.0.0.1:7200,c=127.0.0.1:7300
    REPLIKV_NODE=a gunicorn --bind 127.0.0.1:8001 --threads 8 app

Start b and c in the same way, changing the node name and the HTTP port. Then set a flag through one server and read it
from another:

    curl -X PUT -H 'Content-Type: application/json' -d true http://127.0.0.1:8001/flags/dark-mode
    curl http://127.0.0.1:8002/flags/dark-mode
"""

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
