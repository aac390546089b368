"""A run of a plain function neither inherits a Django database connection nor leaves one open."""

import pytest
from harness.serving import CLUSTER, SERVICE, open_project

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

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


ASYNC_JOB = """
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.db import DatabaseError, connection
    from django.db.backends.sqlite3.base import DatabaseWrapper
    from replikv.blocking.recipes import Schedule

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}})
    django.setup()
    DatabaseWrapper.is_usable = lambda self: False  # Django assumes that an SQLite connection cannot break

    @sync_to_async
    def query():
        try:
            connection.cursor().execute("select 1")
        except DatabaseError:
            note("run", failed=True)
        else:
            note("run", failed=False)
            connection.connection.close()

    Schedule(cluster).every(seconds=0.05, name="query")(lambda: query())
"""


@pytest.mark.slow
def test_an_async_job_gets_a_new_connection_after_an_error_even_if_it_catches_it(tmp_path):
    with open_project(tmp_path) as project:
        project.write(CLUSTER, ASYNC_JOB, SERVICE)
        project.start("python shop.py")
        project.wait_for_notes("run", 4)
        assert [False, True, False, True] == [run["failed"] for run in project.notes("run")[:4]]
