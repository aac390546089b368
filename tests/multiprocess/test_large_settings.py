"""Changing and displaying a setting of the largest allowed size causes no election and loses no lock."""

import pytest
from harness.serving import open_project, separate_hosts
from support.tiers import long, slow

pytestmark = pytest.mark.posix("stops servers with signals to their process groups")

PROGRAM = """
    cluster, node = Cluster.from_env(settings=Settings(request_timeout_s=120)), os.environ["REPLIKV_NODE"]
    settings, busy_s, stall_s = Live(flag=0, table={}), [0], [0]
    if node != "unbound":
        cluster.bind("s/", settings)

    async def measure():
        while True:
            start, since = time.thread_time(), time.monotonic()
            await trio.sleep(0.01)
            busy_s.append(time.thread_time() - start)
            stall_s.append(time.monotonic() - since)

    async def hold_lock(task_status):
        with contextlib.suppress(LeaseExpiredError):
            async with cluster.lock(node):
                task_status.started()
                await trio.sleep_forever()

    async def write(step, is_valid):
        rows = {f"tenant-{n}": {"limit": n + step, "plan": "standard", "region": "eu"} for n in range(22_000)}
        await trio.sleep(0.05)
        start = time.thread_time()
        copy.deepcopy(rows)
        note("copied", busy_s=time.thread_time() - start)
        await trio.sleep(0.05)
        try:
            await cluster.store.put("s/table", rows | {"last": {"token": "hunter2"} if is_valid else 0})
        except SchemaError:
            note("refused", step=step)
        await cluster.store.put("s/flag", step)

    async def main():
        async with cluster, trio.open_nursery() as nursery:
            nursery.start_soon(measure)
            await nursery.start(hold_lock)
            while cluster.status().leader != "leader":
                with contextlib.suppress(ReplikvError):
                    await cluster.transfer_leadership("leader")
                await trio.sleep(0.1)
            for step in itertools.count():
                while step and ("s/flag" not in cluster.store or cluster.store["s/flag"] != step):
                    await trio.sleep(0.05)
                await cluster.store.barrier()
                state = [settings.flag, settings.table.get("tenant-0", {}).get("limit")]
                health = {"term": cluster.status().term, "is_locked": cluster.lock(node).locked()}
                note("done", step=step, state=state, **health, busy_s=max(busy_s), stall_s=max(stall_s))
                while not (files := list(pathlib.Path().glob(f"step.{step + 1}.*"))):
                    await trio.sleep(0.05)
                *_, writer, validity = files[0].name.split(".")
                if writer == node:
                    await write(step + 1, validity == "valid")

    trio.run(main)
"""

IMPORTS = """
    import contextlib, copy, dataclasses, itertools, pathlib, attrs, msgspec, pydantic, trio
    from replikv import Cluster, LeaseExpiredError, ReplikvError, SchemaError, Settings
"""

HEADERS = {
    "pydantic": "class Live(pydantic.BaseModel):",
    "dataclasses": "@dataclasses.dataclass\nclass Live:",
    "attrs": "@attrs.define\nclass Live:",
    "msgspec": "class Live(msgspec.Struct):",
}

FIELDS = " flag: int; table: dict[str, dict[str, int | str]]"

STEPS = ["leader.valid", "follower.valid", "leader.invalid", "unbound.invalid", "unbound.invalid", "leader.valid"]

STALL_MAX = 15
"""The most work that may block an event loop, in deep copies of the table, since CPU time depends on the host too.

That is about twice what is needed, and a little less than the election timeout if the slowest copy takes 60 ms.
"""


@pytest.mark.parametrize("library", [slow("pydantic"), *map(long, ("dataclasses", "attrs", "msgspec"))])
def test_the_largest_setting_causes_no_election_and_loses_no_lock(tmp_path, library):
    """The election timeout and the locks' TTL are the defaults."""
    hosts = separate_hosts(["leader", "follower", "unbound"])
    with open_project(tmp_path) as project:
        project.write(IMPORTS, HEADERS[library] + FIELDS, PROGRAM)
        for variables in hosts.values():
            project.start("python shop.py", **variables)
        project.wait_for_notes("done", 3, step=0)
        for step, name in enumerate(STEPS, 1):
            if name.endswith(".valid"):
                in_effect = step
            if step == len(STEPS):  # this shows both the table in effect and the rejected one
                listing = project.cli("settings --json", **hosts["leader"])
                assert (2, 0) == (listing.count("tenant-21999"), listing.count("hunter2"))
            (tmp_path / f"step.{step}.{name}").touch()
            project.wait_for_notes("done", 3, step=step)
            assert 2 == len(project.notes("done", state=[step, in_effect]))
        assert [3] == [note["step"] for note in project.notes("refused")]
        assert "Traceback" not in project.log
        notes, copies = project.notes("done"), project.notes("copied")
    if lost_lock := not all(note["is_locked"] for note in notes):
        assert max(note["stall_s"] for note in notes) > 3, "a lock was lost although no process stalled"
    if lost_lock or len({note["term"] for note in notes}) > 1:
        # An overloaded host stalls a process too. A peer is to blame only if its own work could have caused the stall.
        assert max(note["busy_s"] for note in notes) < STALL_MAX * max(note["busy_s"] for note in copies)
