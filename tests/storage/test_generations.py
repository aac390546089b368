"""Which files of a backup location are the newest, and which are deleted."""

from datetime import UTC, datetime, timedelta

import pytest

from replikv.storage.generations import Generation, Label, Listing, generations_in, hash_name, newest_backup

START = datetime(2026, 1, 1, tzinfo=UTC)
ONE, OTHER = "1" * 32, "f" * 32
SHOP, STAGING = hash_name("shop"), hash_name("staging")


def test_the_newest_backup_does_not_depend_on_clocks_or_other_files():
    later_clock, newest = Generation(1, OTHER, 9, START + timedelta(days=1)), Generation(2, ONE, 5, START)
    claim = Generation(3, OTHER, 0, START)
    strays = ["README", f"{newest.name}.0123abcd.tmp", newest.name.replace("0101T", "1301T"), f"0{newest.name}"]
    found = generations_in([claim.name, newest.name, later_clock.name, *strays])
    assert ([later_clock, newest, claim], newest) == (found, newest_backup(found))


def after_writing(backups, kept, names=(), history_bytes=0):
    """Return the files that remain once each backup has been written, by a cluster that has labelled itself.

    Each file has 100 bytes.
    """
    names = list(names)
    for written in backups:
        listing = Listing(dict.fromkeys(names, 100), SHOP, written.origin)
        labels = [] if listing.has_label else [listing.label(written.epoch, written.position).name]
        deleted = listing.obsolete(written, kept, history_bytes)
        names = [*(name for name in names if name not in deleted), *labels, written.name]
    return names


@pytest.mark.portable
def test_backups_are_thinned_out_by_hours_and_days():
    """One is written every ten minutes for a week."""
    backups = [Generation(1, ONE, number + 1, START + number * timedelta(minutes=10)) for number in range(7 * 144)]
    hourly = ["06 23:50", *(f"07 {hour:02}:50" for hour in range(23))]
    assert ["05 23:50", *hourly, "07 23:30", "07 23:40", "07 23:50"] == [
        f"{each.created:%d %H:%M}" for each in generations_in(after_writing(backups, 3))
    ]


def test_the_last_two_minutes_and_the_last_hour_are_kept_in_finer_steps_as_far_as_they_fit():
    seconds = [*range(0, 3600, 30), *range(3600, 3780, 2)]
    backups = [Generation(1, ONE, second + 1, START + timedelta(seconds=second)) for second in seconds]

    def kept(names):
        return [each.position - 1 for each in generations_in(names)]

    names = after_writing(backups[-1:], 1, [each.name for each in backups[:-1]], 10**6)
    minutes, steps = (
        list(range(210, 3600, 60)),
        [3658, *(s for ten in range(3660, 3780, 10) for s in (ten + 4, ten + 8))],
    )
    assert minutes + steps == kept(names)
    assert [3570, 3764, 3768, 3774, 3778] == kept(after_writing(backups, 1, history_bytes=399))


def test_displaced_backups_are_thinned_out_by_their_cluster_and_expire_except_for_its_last():
    owner = [Generation(2, OTHER, hour + 1, START + timedelta(hours=hour)) for hour in range(48)]
    displaced = [Generation(1, ONE, n + 1, START + timedelta(seconds=n), is_displaced=True) for n in range(20)]
    names = after_writing(displaced, 3, after_writing(owner[:1], 3))
    assert (owner[:1], displaced[-3:]) == (generations_in(names), generations_in(names, displaced=True))
    assert owner[0] == Listing(names, SHOP, "2" * 32).to_restore()
    assert displaced[-3:] == generations_in(after_writing(owner[1:25], 3, names), displaced=True)
    assert displaced[-1:] == generations_in(after_writing(owner[1:], 3, names), displaced=True)


def test_new_clusters_do_not_displace_older_backups():
    """After a week, the cluster is recreated twenty times within an hour, and writes two backups each time."""
    week = after_writing([Generation(1, ONE, hour + 1, START + timedelta(hours=hour)) for hour in range(7 * 24)], 3)
    now = START + timedelta(hours=7 * 24 - 1, minutes=30)
    recreated = [Generation(epoch, f"{epoch:032}", position, now) for epoch in range(2, 22) for position in (1, 2)]
    names = after_writing(recreated, 3, week)
    assert [*generations_in(week)[:-1], recreated[-5], *recreated[-3:]] == generations_in(names)
    assert 4 == sum(name.endswith(".label") for name in names)


def test_only_old_claims_and_abandoned_uploads_are_deleted_besides_backups():
    """Newer files, uploads in progress and the files of a cluster with another name stay."""
    staging = [Generation(1, OTHER, position, START) for position in range(9)]
    written = Generation(5, ONE, 7, START + timedelta(days=2))
    claim, newer = written._replace(position=0), written._replace(position=8)
    uploads = [f"{each.name}.0123abcd.tmp" for each in (staging[1], newer)]
    names = [*(each.name for each in (*staging, Label(1, OTHER, 1, STAGING, "label"), claim, newer)), *uploads]
    assert [claim.name, uploads[0]] == Listing(names, SHOP, ONE).obsolete(written, 1, 0)


def test_the_latest_cluster_of_each_name_owns_its_backups():
    blue, green, staging, unlabelled = (Generation(epoch, f"{epoch:032}", 5, START) for epoch in (1, 2, 3, 4))
    hashes = {blue: SHOP, green: SHOP, staging: STAGING}
    names = [name for each in hashes for name in (each.name, Label(*each[:3], hashes[each], "label").name)]
    assert [None, 2, 3] == [Listing(names, hashes[each], each.origin).epoch_to_write() for each in hashes]
    assert [green, staging] == [Listing(names, name_hash, ONE).to_restore() for name_hash in (SHOP, STAGING)]
    # After a rollback to release 0.2.0, which writes no labels, its backups are the newest.
    assert unlabelled == Listing([*names, unlabelled.name], SHOP, ONE).to_restore()


def test_a_new_epoch_starts_beyond_every_position_that_may_have_been_used():
    old, label = Generation(1, ONE, 5, START), Label(2, OTHER, 7 * 10**10, SHOP, "label")
    claim = Generation(3, "3" * 32, 0, START)
    listing = Listing([old.name, label.name, claim.name], SHOP, "4" * 32)
    assert (4, 9 * 10**10, 11 * 10**10) == (listing.next_epoch, listing.next_position(5), listing.next_position(10**11))
