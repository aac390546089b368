"""Placeholders for the fragments of docs/locks.md."""

import trio

from replikv.recipes import Barrier


async def work(*_):
    await trio.sleep(0.1)
    return "done"


back_up_catalogue = crawl = import_shard = make_report = work
rebuild_catalogue = rebuild_index = run_scheduler = write_report = work


async def read_feed():
    yield "an event"


def render_page(page):
    pass


def import_next_batch(token):
    return False


async def set_up(names, nursery):
    """Start the other two parties of the barrier."""

    async def take_part():
        barrier = Barrier(names["store"], "import", 3)
        await barrier.wait()
        async with barrier:
            pass

    nursery.start_soon(take_part)
    nursery.start_soon(take_part)
