"""Every kind of state is right, and keeps working, after everything that can happen to a whole map.

The rows are in support/combinations/features/, and the columns in events.py. In each cell, the application creates
its *old* state, takes a backup, and moves on to its *new* state. The word in the cell is the state after the event:

old, new   exactly that state
both       the old state, written on top of the new one
gone       nothing is left
full       the change raised QuotaExceededError, and the old state is intact
refused    the import or the edit reported an error, and the new state is intact
edit       the new state with the operator's edit, and any TTL that it had
no_ttl     likewise, but the edited key is now permanent
reset      the history is kept, and records the deletion
ready      the items can be taken at once

Every worker must see that state, including one that starts after a compaction. The cell then goes on using the feature.
"""

import contextlib
import itertools

import pytest
import trio
from support.combinations.events import EVENTS, compact_and_add_worker
from support.combinations.features import FEATURES
from support.combinations.site import ONE_HOST, RefusedError, Site
from support.pods import deployment
from support.tiers import long, slow

TABLE = """
           file  redeploy  lost_disk  earlier  new_location  recover  auto_recover  clear  compact
plain      old   new       new        old      old           new      new           gone   new
typed      old   new       new        old      old           new      new           gone   new
expiring   old   new       new        old      old           new      new           gone   new
aged       old   new       new        old      old           new      new           gone   new
leased     old   gone      new        old      old           new      gone          gone   new
counter    old   new       new        old      old           new      new           gone   new
revisions  gone  gone      gone       gone     gone          gone     gone          new    gone
machine    old   new       new        old      old           new      new           new    new
json       old   new       new        old      old           new      new           gone   new
settings   old   new       new        old      old           new      new           gone   new
temporary  old   new       new        old      old           new      new           gone   new
dependent  old   new       new        old      old           new      new           gone   new
invalid    old   new       new        old      old           new      new           gone   new
spoiled    old   new       new        old      old           new      new           gone   new
overdue    old   new       new        old      old           new      new           gone   new
history    old   new       new        old      old           new      new           reset  new
job        old   new       new        old      old           new      new           new    new
paused     old   new       new        old      old           new      new           new    new
running    old   new       new        old      old           new      new           new    new
queue      old   new       new        old      old           new      new           gone   new
retry      old   new       new        old      old           new      ready         gone   new
lock       old   gone      new        old      old           new      gone          new    new
semaphore  old   gone      new        old      old           new      gone          new    new
election   old   gone      new        old      old           new      gone          new    new
barrier    old   gone      new        old      old           new      gone          new    new
service    old   gone      new        old      old           new      new           new    new

           to_new  from_disk  to_same  to_other  ttl_to_new  ttl_to_same  ttl_to_other
plain      old     new        both     old       old         both         old
typed      old     new        both     old       old         both         old
expiring   gone    gone       new      gone      old         both         old
aged       gone    gone       new      gone      old         old          old
leased     gone    gone       new      gone      gone        new          gone
counter    old     new        new      old       old         new          old
revisions  gone    gone       new      gone      gone        new          gone
machine    gone    gone       new      gone      gone        new          gone
json       old     new        both     old       old         both         old
settings   old     new        old      old       old         old          old
temporary  gone    gone       new      gone      old         old          old
dependent  gone    new        refused  gone      old         old          old
invalid    old     new        refused  old       old         refused      old
spoiled    old     new        old      old       old         old          old
overdue    old     new        both     old       old         both         old
history    old     new        both     gone      old         both         gone
job        old     new        new      old       old         new          old
paused     old     new        new      old       old         new          old
running    old     new        new      old       old         new          old
queue      old     new        new      old       old         new          old
retry      ready   ready      new      ready     ready       new          ready
lock       gone    gone       new      gone      gone        new          gone
semaphore  gone    gone       new      gone      gone        new          gone
election   gone    gone       new      gone      gone        new          gone
barrier    gone    gone       new      gone      gone        new          gone
service    gone    gone       new      gone      gone        new          gone

           keys_max  bytes_max  leases_max  ttls_max  cli     dashboard  gateway
plain      full      full       new         new       edit    edit       edit
typed      full      full       new         new       edit    edit       edit
expiring   full      full       new         full      no_ttl  edit       no_ttl
aged       new       new        new         new       no_ttl  edit       no_ttl
leased     full      full       full        new       no_ttl  edit       no_ttl
counter    new       new        new         new       edit    edit       edit
revisions  new       new        new         new       edit    edit       edit
machine    new       new        new         new       edit    edit       edit
json       new       new        new         new       edit    edit       edit
settings   new       new        new         new       edit    edit       edit
temporary  new       new        new         new       no_ttl  edit       no_ttl
dependent  new       new        new         new       edit    edit       edit
invalid    new       new        new         new       edit    edit       edit
spoiled    new       new        new         new       edit    edit       edit
overdue    full      full       new         full      edit    edit       edit
history    new       new        new         new       edit    edit       edit
job        new       new        new         new       edit    edit       refused
paused     new       new        new         new       edit    edit       refused
running    new       new        new         new       edit    edit       refused
queue      full      full       full        new       edit    edit       edit
retry      new       new        new         new       edit    edit       edit
lock       full      full       full        new       edit    edit       edit
semaphore  full      full       full        new       edit    edit       edit
election   full      full       full        new       edit    edit       edit
barrier    full      full       full        new       edit    edit       edit
service    full      full       full        new       edit    edit       edit
"""

MAIN_ROWS = {"plain", "typed", "expiring", "counter", "json", "settings", "history", "job", "queue", "retry"}
MAIN_ROWS |= {"lock", "service"}
MAIN_COLUMNS = {"new_location", "clear", "to_new", "to_same", "ttl_to_new", "keys_max", "leases_max", "dashboard"}
SAMPLE = {
    *itertools.product(MAIN_ROWS, MAIN_COLUMNS),
    *zip(sorted(FEATURES.keys() - MAIN_ROWS), itertools.cycle(sorted(MAIN_COLUMNS)), strict=False),
    *zip(itertools.cycle(sorted(MAIN_ROWS)), sorted(EVENTS.keys() - MAIN_COLUMNS), strict=False),
}
"""CI crosses the main rows with the main columns, and runs one cell of every other row and column."""


def in_tier(row, column, word):
    if (row, column) not in SAMPLE:
        return long(row, column, word)
    return (pytest.param if row in MAIN_ROWS and column in MAIN_COLUMNS else slow)(row, column, word)


def cells():
    for block in TABLE.strip().split("\n\n"):
        columns, *rows = map(str.split, block.splitlines())
        for row, *words in rows:
            for column, word in zip(columns, words, strict=True):
                yield row, column, word


def test_the_table_has_one_cell_for_each_feature_and_event():
    assert sorted(itertools.product(FEATURES, EVENTS)) == sorted(cell[:2] for cell in cells())


def test_ci_runs_a_cell_of_every_row_and_column():
    rows, columns = zip(*SAMPLE, strict=True)
    assert (set(FEATURES), set(EVENTS)) == (set(rows), set(columns))


@pytest.mark.fast_cases(
    "plain-new_location-old",
    "typed-to_new-old",
    "expiring-ttl_to_new-old",
    "counter-to_same-new",
    "json-clear-gone",
    "settings-dashboard-edit",
    "history-clear-reset",
    "job-new_location-old",
    "queue-keys_max-full",
    "retry-to_new-ready",
    "lock-leases_max-full",
    "service-clear-new",
)
@pytest.mark.parametrize(("row", "column", "word"), [in_tier(*cell) for cell in cells()])
async def test_a_feature_has_the_expected_state_and_keeps_working_after_each_event(
    autojump_clock, tmp_path, row, column, word
):
    async with deployment(tmp_path, **ONE_HOST) as pods, trio.open_nursery() as nursery:
        site = Site(pods, nursery, FEATURES[row])
        state = site.feature.states[{"full": "old", "refused": "new"}.get(word, word)]
        with trio.fail_after(200):
            with pytest.raises(RefusedError) if word == "refused" else contextlib.nullcontext():
                await EVENTS[column](site)
            assert (word == "full") == site.was_full
            await trio.sleep(2)  # for background writes, such as registering again
            if site.feature.survives_compaction:
                await compact_and_add_worker(site)
            await trio.sleep(2.1)  # a history record without an author takes up to two seconds
            assert [state] * len(site.workers) == [await site.feature.read(worker) for worker in site.workers]
            await site.feature.use(state)
            await site.release()
