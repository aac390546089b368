"""The values that a dry run shows. Its output often ends up in a CI log, so secrets and credentials are masked."""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from replikv.cli.importing.running import REQUEST_BYTES, masked
from replikv.cli.masks import can_mask_values
from replikv.control.client import ControlClient
from replikv.control.protocol import LINE_BYTES_MAX
from replikv.live_settings.secrecy import Secrecy
from replikv.machine.json_values import from_json, to_json
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX
from replikv.masking import HIDDEN

__all__ = ["Previews"]

PREVIEW_CHARACTERS: Final = 100
"""The maximum number of characters of a value that a dry run shows."""

BATCH_BYTES: Final = 64 * 1024
"""How much the peer is asked to mask in one call, unless a single value is larger."""


class Previews:
    """Formats stored and imported values. ``peer`` is None for a new cluster, and ``exported`` is from the file."""

    def __init__(
        self,
        peer: ControlClient | None,
        bindings: list[dict[str, Any]],
        exported: Mapping[str, Secrecy],
        *,
        reveal: bool,
    ) -> None:
        self._bindings, self._reveal = bindings, reveal
        self._peer = peer if peer is not None and can_mask_values(peer) else None
        self._is_blind = peer is not None and self._peer is None and not reveal
        self._has_masked = False
        self._exported = exported

    def of(self, values: Mapping[str, Any], secrets: Collection[str] = ()) -> dict[str, str]:
        """Return a truncated preview of each value, formatted as in an export. ``secrets`` are keys to hide."""
        encoded = {key: to_json(value) for key, value in values.items() if key not in secrets}
        shown = {} if self._is_blind else self._masked_by_peer(encoded)
        previews = dict.fromkeys(values, "(a secret)")
        for key, original in encoded.items():
            if key not in shown:
                previews[key] = "(not shown)"
                continue
            text = json.dumps(self._masked_here(key, shown[key]), ensure_ascii=False)
            self._has_masked |= HIDDEN in text and text != json.dumps(original, ensure_ascii=False)
            previews[key] = text if len(text) <= PREVIEW_CHARACTERS else f"{text[:PREVIEW_CHARACTERS]}…"
        return previews

    def notes(self) -> Iterator[str]:
        """Yield an explanation if the previews so far have hidden something that ``--reveal`` may show."""
        if self._is_blind:
            yield "values are not shown, because the peer runs replikv 0.7.0; upgrade it, or add --reveal"
        elif self._has_masked and not self._reveal:
            yield "some values are masked; --reveal shows credentials, but not secrets"

    def _masked_by_peer(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return the values as the peer displays them, except for any that does not fit in a request."""
        if self._peer is None:
            return values
        shown: dict[str, Any] = {}
        for batch in _batches(values):
            shown |= self._peer.call("mask", values=batch, credentials=not self._reveal)
        return shown

    def _masked_here(self, key: str, value: Any) -> Any:
        secrecy = self._exported.get(key) or Secrecy(key)
        if secrecy.hides():
            return HIDDEN
        if self._reveal or key.startswith(DECLARATIONS_PREFIX):
            return value
        return to_json(masked(self._bindings, key, secrecy.masked(from_json(value))))


def _batches(values: dict[str, Any]) -> Iterator[dict[str, Any]]:
    batch: dict[str, Any] = {}
    total = 0
    for key, value in values.items():
        size = len(json.dumps({key: value}, ensure_ascii=False).encode())
        if size + REQUEST_BYTES > LINE_BYTES_MAX:
            continue
        if batch and total + size > BATCH_BYTES:
            yield batch
            batch, total = {}, 0
        batch[key] = value
        total += size
    if batch:
        yield batch
