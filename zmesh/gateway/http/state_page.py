"""The operations behind the dashboard's view of the shared state."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from zmesh import UsageError
from zmesh.frontend.state import STRONG, VERSIONED, ClientState
from zmesh.frontend.state_edits import digest_of, editable_text, write_text
from zmesh.frontend.state_rows import StateRow, read_rows, summarize_value
from zmesh.gateway.http.context import caller_of
from zmesh.gateway.http.operations import operation
from zmesh.gateway.http.rest import ListParams, StrongParams, Written, json_response, read_body

# A list of several keys has the texts up to this size, which keeps it small enough to be polled.
LISTED_TEXT_BYTES: Final = 4096


class RowsParams(ListParams, frozen=True):
    count: Annotated[int, Meta(ge=1, le=1000, description="maximum number of keys")] = 200


class TextParams(StrongParams, frozen=True):
    key: Annotated[str, Meta(description="the key to write")] = ""
    digest: Annotated[str | None, Meta(description="write only if the key still has the value with this digest")] = None


class ValueRow(Struct, frozen=True):
    """One value of a key. It has a ``digest`` if it can be edited as text. A long ``text`` needs ``count=1``."""

    key: str
    kind: str
    summary: str
    version: int | None
    writer: str
    conflicts: int
    digest: str | None
    text: str | None


class ValueRows(Struct, frozen=True):
    """The values of the first keys, and the number of all keys with the prefix."""

    rows: list[ValueRow]
    key_count: int


@operation("GET", "/v1/state-rows", RowsParams, ValueRows)
async def state_rows(request: Request, params: RowsParams) -> Response:
    """The first keys of shared state that you may read, with summaries of their values, their versions and writers."""
    state = ClientState(caller_of(request))
    keys = await state.keys(params.prefix, is_strong=params.strong)
    rows = await read_rows(state, keys[: params.count], is_strong=params.strong)
    return json_response(ValueRows([_for_page(row, is_alone=params.count == 1) for row in rows], len(keys)))


def _for_page(row: StateRow, *, is_alone: bool) -> ValueRow:
    text = editable_text(row.value) if row.kind in (VERSIONED, STRONG) else None
    digest = None
    if text is not None:
        digest = digest_of(row.value)
        if len(row.value) > LISTED_TEXT_BYTES and not is_alone:
            text = None
    summary = summarize_value(row.kind, row.value)
    return ValueRow(row.key, row.kind, summary, row.version, row.writer, row.conflicts, digest, text)


@operation("PUT", "/v1/state-text", TextParams, Written, has_body=True)
async def state_text(request: Request, params: TextParams) -> Response:
    """Write an edited text, with the line breaks and byte order mark of the present value.

    The write is refused if the key holds no text, or holds JSON and the new text is not JSON.
    """
    state = ClientState(caller_of(request))
    state.check_write(params.key)
    try:
        text = (await read_body(request)).decode()
    except UnicodeDecodeError:
        raise UsageError("the text must be UTF-8: write other bytes with PUT /v1/state/KEY") from None
    written = await write_text(state, params.key, text, digest=params.digest, is_strong=params.strong)
    return json_response(Written(params.key, written.version))
