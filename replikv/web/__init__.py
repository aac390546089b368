r"""The dashboard, an ASGI application for viewing a cluster and changing its settings. It requires the ``web`` extra.

::

    from replikv.web import status_page

    def authorize(request):
        return request.session.get("admin_name")  # None denies access

    app.mount("/replikv", status_page(cluster, authorize=authorize))  # app is a Starlette or FastAPI application

For Django, see :mod:`replikv.web.django`.

What the dashboard shows:

- **Changes/s** covers the whole cluster, whereas **Put latency** is the mean for the peer that you are viewing.
- Keys under ``_replikv/`` are hidden unless you select **Show internal keys**. Invisible characters appear as escapes,
  such as ``\u{200b}`` for a zero-width space.
- An ordinary key's history and the list of changes reach back only to the last compaction. Rate limit counts take up
  revisions too, so a busy rate limit shortens both. A deleted key is marked **released** if it was a lock's, and
  otherwise **lease ended** if its lease expired or was revoked.
- A lock's holders and waiters are named by their ``owner`` value or, without one, their node ID. "Unknown process"
  usually means that the peer loaded the lock from a snapshot. A semaphore's waiters are listed as holders, and locks
  from ``store.scoped()`` appear only as keys.
- Only the leader knows when a key expires, so without a quorum the time left is replaced by "Has a TTL". It is marked
  "unless renewed" for a key on a process's lease, such as a lock or a service registration.

Entering values:

- Write numbers without thousands separators. A decimal comma works if the browser's language uses one. ``1.000`` and
  ``1,125`` are ambiguous, so the form refuses them; for three decimal places, add a zero: ``1.1250``.
- Choosing a time zone does not convert the time that you have entered.
- An edit keeps the key's TTL or lease. If the value expires while you are editing it, nothing is saved. For a setting,
  you can then choose **Keep mine permanently**.
- If a field such as ``pool/size`` gets its value from an object that is stored at ``pool`` with a TTL, your edit of the
  field expires at the same time as that object. Making the object permanent later does not change that.
- An undo works like ``replikv settings undo --keep-ttl``. It restores an earlier temporary value for the time that the
  current value has left, and an earlier permanent value as permanent.
"""

try:
    from replikv.web.access import Access
    from replikv.web.app import status_page
except ModuleNotFoundError as exc:
    if exc.name != "starlette":
        raise
    raise ModuleNotFoundError(
        "the dashboard needs the package starlette: pip install 'replikv[web]'", name="starlette"
    ) from exc

__all__ = ["Access", "status_page"]
