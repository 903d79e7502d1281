"""``RequestStep``: decides what identifies an HTTP request on replay. The history has only hashes of it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qs

import msgspec

from zmesh.functions.plain_values import plain_checksum
from zmesh.functions.steps import MAX_COMPARED_BYTES, Step

# The APIs of models take the prompt in a field with one of these names.
PROMPT_FIELDS: Final = frozenset(("messages", "prompt", "contents", "input", "inputs", "inputText"))


class RequestStep(Step):
    """A request gets only a response that was recorded for the same URL and the same fields of JSON or a form.

    A prompt may differ, because a deploy or an unrecorded tool changes it. So may a body of any other type.
    """

    def __init__(self, send: Callable[[bytes], Any], request: Any, step_id: str) -> None:
        super().__init__(send, (hashlib.sha256(request.url.raw_path + request.content).digest(),), {}, step_id)
        url = request.url
        fields = _fields_of(request)
        self._checksums = {
            # The path is passed as bytes, so that an id in it always counts.
            "the path": plain_checksum("path", (url.port, url.raw_path.partition(b"?")[0])),
            "the query": plain_checksum("query", parse_qs(url.query.decode("latin-1"), keep_blank_values=True)),
            "the body": plain_checksum("body", request.content.decode("latin-1") if fields is None else fields),
        }
        self.binding = len(self._checksums) - 1 if fields is None else len(self._checksums)

    def checksums(self, _is_in_use: Callable[[object], bool]) -> dict[str, int]:
        return self._checksums


def _fields_of(request: Any) -> Any:
    """Return the data in the body of a request, or None if the body has a prompt or an unknown type."""
    if len(request.content) > MAX_COMPARED_BYTES:
        return None
    fields = None
    if request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
        fields = parse_qs(request.content.decode("latin-1"), keep_blank_values=True)
    with suppress(ValueError, RecursionError):
        fields = msgspec.json.decode(request.content, type=dict | list)
    if isinstance(fields, dict) and "jsonrpc" in fields:
        # Each process counts its own calls.
        fields.pop("id", None)
    return None if isinstance(fields, dict) and not PROMPT_FIELDS.isdisjoint(fields) else fields
