"""The id frame of zmesh's own clients, which follows the routing id in a request's return address.

It begins with the request's id. The ids of requests that the client has given up may follow, so that a queue can skip
them. That needs no negotiation, because a bare server returns the frame without looking at it.
"""

from __future__ import annotations

from typing import Final

from zmesh.patterns.machine.handlers import ACCEPTS_ERRORS

# An id is a number of this size. That of Freelance has a prefix, and a larger number.
NUMBER_BYTES: Final = 4
FREELANCE_NUMBER_BYTES: Final = 8


def own_id(frame: bytes) -> bytes:
    """Return the id of the request that has this id frame."""
    if frame.startswith(ACCEPTS_ERRORS):
        return frame[: len(ACCEPTS_ERRORS) + FREELANCE_NUMBER_BYTES]
    return frame[:NUMBER_BYTES]


def abandoned_ids(frame: bytes) -> list[bytes]:
    """Return the ids of the earlier requests that an id frame gives up."""
    size = len(own_id(frame))
    return [frame[start : start + size] for start in range(size, len(frame), size or 1)]
