"""The HTTP API of dead letters, below ``/v1/dead-letters``. The handlers' docstrings appear in the OpenAPI document."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from zmesh import UsageError
from zmesh.frontend.dead_letters import (
    ADMINISTER_MESH,
    Change,
    LetterChanges,
    LetterListing,
    LetterRow,
    LetterSelection,
    change_selected,
    letter_row,
    newest_letters,
    read_letter,
)
from zmesh.frontend.summaries import summarize
from zmesh.gateway.http.context import caller_of
from zmesh.gateway.http.operations import Payload, QueryParams, operation
from zmesh.gateway.http.rest import NoParams, json_response, payload_response, read_body

# A node is given up after this long without a sign of life. One that is still working sends two per second.
SILENCE_S: Final = 5.0


class LettersParams(QueryParams, frozen=True):
    node: Annotated[str, Meta(description="only the dead letters of this node")] = ""
    count: Annotated[int, Meta(ge=1, le=1000, description="maximum number of results")] = 100
    before: Annotated[int, Meta(ge=0, description="with node: only the letters with lower numbers")] = 0


class LetterDetails(Struct, frozen=True):
    """A dead letter with its whole error. ``summary`` is its payload as abbreviated JSON, or its bytes as text."""

    letter: LetterRow
    summary: str


@operation("GET", "/v1/dead-letters", LettersParams, LetterListing)
async def dead_letters(request: Request, params: LettersParams) -> Response:
    """The newest dead letters of the mesh, how many each node has, and which nodes have not answered."""
    listing = await newest_letters(caller_of(request), params.node, SILENCE_S, limit=params.count, before=params.before)
    return json_response(listing)


@operation("GET", "/v1/dead-letters/show/{letter}/{node:path}", NoParams, LetterDetails)
async def dead_letter(request: Request, _: NoParams) -> Response:
    """A dead letter with a summary of its payload, unless it is sealed. The audit log records this."""
    caller = caller_of(request)
    node = request.path_params["node"]
    letter, payload = await read_letter(caller, node, _number_in(request), SILENCE_S)
    return json_response(LetterDetails(letter_row(caller.network, node, letter), summarize(payload, letter.encoding)))


@operation("GET", "/v1/dead-letters/payload/{letter}/{node:path}", NoParams, Payload)
async def dead_letter_payload(request: Request, _: NoParams) -> Response:
    """The payload of a dead letter as it was sent, unless it is sealed. The audit log records this."""
    _letter, payload = await read_letter(
        caller_of(request), request.path_params["node"], _number_in(request), SILENCE_S
    )
    return payload_response(request, payload)


def _number_in(request: Request) -> int:
    text = request.path_params["letter"]
    try:
        return msgspec.convert(text, int, strict=False)
    except msgspec.ValidationError:
        raise UsageError(f"the number of a dead letter must be a whole number, not {text!r:.80}") from None


@operation("POST", "/v1/dead-letters/replay", NoParams, LetterChanges, takes_json=True)
async def replay_dead_letters(request: Request, _: NoParams) -> Response:
    """Deliver dead letters again.

    The body is a list of objects with ``node_id``, ``until_ms`` and optionally the numbers of some ``letters``. Letters
    that failed after ``until_ms`` are left alone, so pass the node's ``latest_ms`` or a letter's ``failed_ms``.
    """
    return await _change(request, "replay")


@operation("POST", "/v1/dead-letters/purge", NoParams, LetterChanges, takes_json=True)
async def purge_dead_letters(request: Request, _: NoParams) -> Response:
    """Delete dead letters. The body selects them as for a replay."""
    return await _change(request, "purge")


async def _change(request: Request, action: Change) -> Response:
    caller = caller_of(request)
    # Check the right before reading the body.
    caller.check(*ADMINISTER_MESH)
    try:
        selections = msgspec.json.decode(await read_body(request), type=list[LetterSelection])
    except msgspec.DecodeError as error:
        example = '[{"node_id": "desk", "until_ms": 1900000000000, "letters": [3]}]'
        raise UsageError(f"the body must select dead letters, as in {example}: {error}") from None
    return json_response(await change_selected(caller, action, selections, SILENCE_S))
