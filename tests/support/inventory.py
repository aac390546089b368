"""The names in the package's source that look like modules in the manual."""

import re

from monitoring.log_events import PACKAGE


def monitoring_names():
    """Return ``logger NAME`` for each logger."""
    sources = "".join(path.read_text("utf-8") for path in PACKAGE.rglob("*.py"))
    return [f"logger {name}" for name in re.findall(r'get_logger\(\s*"(\w+)"', sources)]
