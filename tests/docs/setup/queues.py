"""Placeholders for the fragments of docs/queues.md."""

import trio

from replikv.recipes import Queue, ServiceRegistry


async def serve(*_):
    await trio.sleep(0.1)


charge = serve


async def send_mail(mail):
    if mail["to"] == "unreachable@example.org":
        raise ConnectionError("the mail server is down")
    return "sent"


async def set_up(names, nursery):
    """Provide a dead item, a mail that fails while the worker loop runs, and an endpoint for the balancer."""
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

    async def run_server(task_status):
        async with ServiceRegistry(store).register("payments", "10.0.0.6:8080"):
            task_status.started()
            await trio.sleep_forever()

    await mails.put({"to": "unreachable@example.org"})
    await fail_next_mail()
    nursery.start_soon(put_failing_mail)
    await nursery.start(run_server)
