"""Which files of a backup location are the newest, and which are deleted."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from replikv.storage.generations import Generation, generations_in, newest_backup, obsolete

START = datetime(2026, 1, 1, tzinfo=UTC)
ONE, OTHER = "1" * 32, "f" * 32


def test_the_newest_backup_does_not_depend_on_clocks_or_other_files():
    later_clock, newest = Generation(1, OTHER, 9, START + timedelta(days=1)), Generation(2, ONE, 5, START)
    claim = Generation(3, OTHER, 0, START)
    strays = ["README", f"{newest.name}.0123abcd.tmp", newest.name.replace("0101T", "1301T"), f"0{newest.name}"]
    found = generations_in([claim.name, newest.name, later_clock.name, *strays])
    assert ([later_clock, newest, claim], newest) == (found, newest_backup(found))


def test_backups_are_thinned_out_by_hours_and_days():
    """One is written every ten minutes for a week."""
    names = []
    for number in range(7 * 144):
        written = Generation(1, ONE, number + 1, START + number * timedelta(minutes=10))
        deleted = obsolete(names, written, 3)
        names = [*(name for name in names if name not in deleted), written.name]
    assert ["05 23:50", "06 23:50", "07 21:50", "07 22:50", "07 23:30", "07 23:40", "07 23:50"] == [
        f"{each.created:%d %H:%M}" for each in generations_in(names)
    ]


def test_three_earlier_clusters_keep_all_their_backups():
    """Old claims and abandoned uploads are deleted. Newer files and uploads in progress are not."""
    earlier = [Generation(epoch, OTHER, position, START) for epoch in (1, 2, 3, 4) for position in (1, 2, 3)]
    written = Generation(5, ONE, 7, START + timedelta(days=2))
    claim, newer = written._replace(position=0), written._replace(position=8)
    uploads = [f"{each.name}.0123abcd.tmp" for each in (earlier[0], newer)]
    names = [*(each.name for each in (*earlier, claim, newer)), *uploads]
    assert [*(each.name for each in (*earlier[:3], claim)), uploads[0]] == obsolete(names, written, 1)
