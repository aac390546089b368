"""Feature flags of a Flask application that runs on three machines. Each machine reads them from its own memory.

    pip install flask gunicorn
    export REPLIKV_MEMBERS=a=127.0.0.1:7100,b=127.0.0.1:7200,c=127.0.0.1:7300
    REPLIKV_NODE=a gunicorn --bind 127.0.0.1:8001 --threads 8 app

Start the same for b and c, with the node and the port for HTTP changed. Then set a flag through one,
and read it through another one:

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
    flags = cluster.store.local  # in the memory of this process
    return flask.jsonify(flags.get(f"flags/{name}", False))


@application.put("/flags/<name>")
def write(name: str) -> flask.Response:
    cluster.store[f"flags/{name}"] = flask.request.get_json()  # on the disks of two machines when this returns
    return flask.jsonify("stored")


@application.get("/ready")
def ready() -> tuple[dict[str, object], int]:
    """For the load balancer."""
    return {"leader": cluster.status().leader, "worker": os.getpid()}, 200 if cluster.ready() else 503
