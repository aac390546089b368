"""Placeholders for docs/jobs.md."""

import contextlib
import types

import trio

from replikv.recipes import Run, Schedule  # noqa: F401  # the page imports these in its asyncio fragment

open_database_pool = contextlib.nullcontext
settings = types.SimpleNamespace(poll_s=60, report_cron="@daily")


def import_next_batch():
    pass


async def import_next_order():
    await trio.sleep(1)


def rebuild_shard(shard):
    pass


async def make_report(due):
    return "report"


async def send_reminder(to):
    pass


async def set_up(names, nursery):
    names["schedule"] = Schedule(names["cluster"])
