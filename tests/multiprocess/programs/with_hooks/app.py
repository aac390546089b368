"""Feature flags in all workers of gunicorn: ``gunicorn --workers 4 app:app``, with or without ``--preload``."""

import flask

from replikv.blocking import Cluster

app = flask.Flask(__name__)
cluster = Cluster("a", address="127.0.0.1:7001", data_dir="state", workers=True)


@app.get("/flags/<name>")
def read(name: str) -> dict[str, object]:
    return {"value": cluster.store.get(name)}


@app.put("/flags/<name>")
def write(name: str) -> dict[str, object]:
    cluster.store[name] = flask.request.get_json()
    return {}
