"""HTTP requests to the servers that the tests start."""

import urllib.error
import urllib.request


def fetch(request, timeout=60):
    """Return the response, like ``urlopen``, but bypass any proxy and close the response of an ``HTTPError``.

    An unclosed one causes a ``ResourceWarning`` in whichever test runs when it is collected.
    """
    try:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=timeout)
    except urllib.error.HTTPError as exc:
        exc.close()
        raise
