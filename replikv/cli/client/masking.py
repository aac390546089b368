"""Masks credentials in listings, and keeps scripts from taking the asterisks for data."""

import json
import sys
from typing import Any

from replikv.cli.client.command import Exit
from replikv.cli.escapes import echo
from replikv.cli.masks import can_mask_listing
from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError

__all__ = ["Masking"]


class Masking:
    """Keeps track of what the peer has masked in one command's output."""

    def __init__(self, command: str, *, reveal: bool) -> None:
        self._command, self._reveal = command, reveal
        self._first = ""
        self._count = 0

    def arguments(self, peer: ControlClient, prefix: str) -> dict[str, bool]:
        """Return the arguments for ``list`` or ``watch``. Raise ConfigurationError if credentials would be printed."""
        if self._reveal:
            return {}
        if not can_mask_listing(peer, prefix):
            raise ConfigurationError(
                "the peer runs replikv 0.7.0, which cannot mask credentials in a listing; upgrade it, or add --reveal"
                " to print them"
            )
        return {"masked": True}

    def notice(self, item: dict[str, Any]) -> bool:
        """Examine the printed fields of an entry or a change, and return whether any of them is masked."""
        if not item.get("masked") and not item.get("secret"):
            return False
        from replikv.masking import HIDDEN  # noqa: PLC0415 - most commands never need it

        if HIDDEN not in json.dumps([item.get("value"), item.get("previous")]):  # the masked field is not printed
            return False
        self._first = self._first or item["key"]
        self._count += 1
        return True

    def report(self, outcome: str = "") -> Exit:
        """Say whether anything was masked, and return the exit code, which is an error unless a person is reading."""
        if not self._count:
            return Exit.DONE
        others = f" and {self._count - 1} more are" if self._count > 1 else " is"
        remedy = "only 'replikv export' of a backup shows secrets"
        if not self._reveal:
            remedy = f"--reveal shows credentials, but {remedy}"
        sys.stdout.flush()
        echo(f"replikv {self._command}: {self._first}{others} masked ({remedy}){outcome}", err=True)
        return Exit.DONE if sys.stdout.isatty() else Exit.MASKED
