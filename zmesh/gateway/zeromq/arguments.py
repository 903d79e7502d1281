"""The arguments of the built-in ZeroMQ services, such as ``zmesh.publish``. ``operations.py`` performs them.

These fields have the same meaning wherever they occur:

- ``reply``: if false, a successful request gets no reply.
- ``raw``: return the content as opaque ``data``, and not as a decoded ``value``.
- ``details``: also return a key's details, such as the values that were written concurrently.
- ``seen``: the vector clock of the version that the client has read.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Raw, Struct, field

from zmesh import (
    Choice,
    ConsistencyLevel,
    Encoding,
    InvalidArguments,
    MessagePriority,
    MessageType,
)
from zmesh.gateway.services.values import encoding_of

MAX_ACK_IDS: Final = 10_000  # This limits how long one acknowledgement blocks the event loop.


class ServiceArguments(Struct, forbid_unknown_fields=True):
    """Rejects unknown fields, so that a misspelled one is not ignored."""


class CallOptionsFrame(ServiceArguments):
    timeout_s: float | None = None
    idempotent: bool = False


class _WithValue(ServiceArguments, kw_only=True):
    """A ``value`` in the encoding of the request, or opaque ``data``."""

    value: Raw = Raw()
    data: bytes | None = None

    def payload(self, encoding: Encoding) -> tuple[bytes, Encoding]:
        if bool(self.value) == (self.data is not None):
            raise InvalidArguments("give either 'value', or 'data' for opaque bytes (base64 in JSON)")
        return (bytes(self.value), encoding) if self.data is None else (self.data, Encoding.BYTES)

    def message_payload(self, encoding: Encoding) -> tuple[bytes, Encoding]:
        """Like ``payload``, but a MessagePack value is also validated, because it is sent to other nodes."""
        payload, encoding = self.payload(encoding)
        if encoding is Encoding.PACKED:
            return payload, encoding_of(payload, "packed")
        return payload, encoding


class _FromAgent(_WithValue, kw_only=True):
    from_agent: int | str | None = field(default=None, name="from")


class BroadcastArguments(_FromAgent):
    message_type: MessageType = MessageType.COMMAND
    priority: MessagePriority = MessagePriority.NORMAL
    ttl_ms: int = 0
    message_id: str | None = None
    timestamp: int | None = None
    reply: bool = True


class SendArguments(BroadcastArguments, kw_only=True):
    to: int | str
    choice: Choice | None = None
    key: str = ""
    durable: bool = False


class RequestArguments(_FromAgent):
    to: int | str
    choice: Choice | None = None
    key: str = ""
    priority: MessagePriority = MessagePriority.NORMAL
    timeout_s: float | None = None
    idempotent: bool = False
    raw: bool = False


class PublishArguments(_WithValue):
    topic: str
    key: str = ""
    durable: bool = False
    retain: bool = False
    ttl_s: float | None = None


class ClearRetainedArguments(ServiceArguments):
    topic: str
    key: str = ""


class AckArguments(_WithValue):
    id: int | Annotated[list[int], msgspec.Meta(max_length=MAX_ACK_IDS)]
    error: Annotated[str, msgspec.Meta(max_length=4096)] | None = None
    reply: bool = True


class KeyArguments(ServiceArguments):
    key: str
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL


class GetArguments(KeyArguments):
    raw: bool = False
    details: bool = False


class WatchArguments(ServiceArguments):
    prefix: str = ""
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    raw: bool = False


class PutArguments(_FromAgent):
    key: str
    details: bool = False
    consistency: ConsistencyLevel = ConsistencyLevel.EVENTUAL
    ttl_s: float | None = None
    seen: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]] | None = None
    # An update fails if the key has changed since it was ``seen``, or has conflicts that the client has not ``merged``.
    update: bool = False
    merged: bool = False


class AddArguments(ServiceArguments):
    key: str
    amount: int = 1


class PrefixArguments(ServiceArguments):
    prefix: str = ""


class SpawnArguments(ServiceArguments):
    function: str
    arguments: Raw = Raw()
    id: str | None = None
    delay_s: float | None = None


class JobIdArguments(ServiceArguments):
    id: str
    function: str | None = None


class JobCancelArguments(JobIdArguments):
    children: bool = True


class JobResultArguments(JobIdArguments):
    timeout_s: float | None = None
