"""A run of a plain function neither inherits a Django database connection nor leaves one open."""

import pytest
from serving import CLUSTER, SERVICE, open_project

pytest.importorskip("django")

RUNS = 10

JOB = """
    import gc, sqlite3
    import django
    from django.conf import settings
    from django.db import connection
    from replikv.blocking.recipes import Schedule

    gc.disable()
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}})
    django.setup()
    local, connections = threading.local(), []

    def is_open(raw):
        try:
            raw.execute("select 1")
        except sqlite3.ProgrammingError:
            return False
        return True

    def query():
        left_open, is_new_thread = sum(map(is_open, connections)), not vars(local)
        local.used = True
        connection.cursor().execute("select 1")
        connections.append(connection.connection)
        note("run", left_open=left_open, is_new_thread=is_new_thread)
        if len(connections) % 2:
            raise ValueError("every other run fails")

    Schedule(cluster, ttl_s=600).every(seconds=0.05)(query)
"""


@pytest.mark.slow
def test_each_run_has_a_new_thread_whose_connection_is_closed_without_a_garbage_collection(tmp_path):
    with open_project(tmp_path) as project:
        project.write(CLUSTER, JOB, SERVICE)
        project.start("python shop.py")
        project.wait_for_notes("run", RUNS)
        assert {(0, True)} == {(run["left_open"], run["is_new_thread"]) for run in project.notes("run")}
