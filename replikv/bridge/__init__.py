"""The bridge between asyncio or threaded callers and the trio loop that runs their peers.

``loop.py`` submits calls to that loop, and ``blocks.py`` runs trio context managers whose bodies execute outside it.
The code that waits for a result is in ``replikv.aio`` (which awaits a future) and ``replikv.blocking`` (which blocks on
a lock).
"""
