"""The history of settings is shared with the previous release."""

import json
from pathlib import Path

import pytest
from harness.serving import CLUSTER, SETTINGS, open_project, separate_hosts
from support.polling import wait_until
from support.releases import LATEST, source_of

import replikv

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

NOTE_CHANGES = """
    import replikv

    with cluster:
        cluster.store.subscribe(lambda _: note("changed", discount=settings.discount), prefix="settings/")
        note("following", package=replikv.__file__)
        threading.Event().wait()
"""


@pytest.mark.slow
def test_changes_through_a_released_peer_are_recorded_and_can_be_undone(tmp_path):
    """The current CLI writes through both peers, and each of them undoes a change that the other recorded."""
    sources = {"a": source_of(LATEST), "b": Path(replikv.__file__).parents[1]}
    hosts = separate_hosts("ab")
    with open_project(tmp_path) as project:
        project.write(CLUSTER, SETTINGS, NOTE_CHANGES)
        pids = {
            node: project.start("python shop.py", PYTHONPATH=str(sources[node]), **hosts[node]).pid for node in hosts
        }
        for node, pid in pids.items():
            [note] = wait_until(lambda: project.notes("following", pid=pid))  # noqa: B023 - not deferred
            assert Path(note["package"]).is_relative_to(sources[node])

        def wait_for_change(count):
            project.wait_for_notes("changed", count, pid=pids["a"])

        project.cli("put settings/discount 5", **hosts["b"])
        wait_for_change(1)
        project.cli("put settings/discount 10", **hosts["a"])
        wait_for_change(2)
        project.cli("settings undo discount", **hosts["b"])
        wait_for_change(3)
        project.cli("put settings/discount 20", **hosts["b"])
        wait_for_change(4)
        project.cli("settings undo discount", **hosts["a"])
        wait_for_change(5)
        lines = project.cli("settings history discount --json", **hosts["b"]).splitlines()
        assert [5, 20, 5, 10, 5] == [record["new"]["value"] for record in map(json.loads, lines)]  # newest first
        assert [5, 10, 5, 20, 5] == [note["discount"] for note in project.notes("changed", pid=pids["a"])]
        assert "Traceback" not in project.log
