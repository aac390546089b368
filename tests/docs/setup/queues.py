"""Placeholders for the fragments of docs/queues.md."""

import trio

from replikv.recipes import Queue


async def send_mail(mail):
    if mail["to"] == "unreachable@example.org":
        raise ConnectionError("the mail server is down")
    return "sent"


async def set_up(names, nursery):
    """Provide a dead item, and a mail that fails while the worker loop runs."""
    store = names["store"]
    mails = Queue(store, "mails", max_deliveries=1)

    async def fail_next_mail():
        try:
            async with mails.take() as mail:
                await send_mail(mail)
        except ConnectionError:
            pass

    async def put_failing_mail():
        await trio.sleep(20)
        number = await mails.put({"to": "unreachable@example.org"})
        await trio.sleep(2)
        await store.delete(f"queues/mails/items/{number:020}")  # or a later fragment would receive it

    await mails.put({"to": "unreachable@example.org"})
    await fail_next_mail()
    nursery.start_soon(put_failing_mail)
