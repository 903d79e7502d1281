"""Adapts payloads between gateway clients and Python code in the mesh.

MessagePack from a Python caller can name classes, which the receiving function then builds. A gateway client must not
choose classes. So its MessagePack arguments get a *mark* (``wire.as_declared_only``), which makes the function use only
the classes and fields that its signature declares, as it does for JSON. The mark applies to the reply too.

In the other direction, a client may answer a call from Python with text. ``pack_text`` converts that to MessagePack.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from zmesh.base.model import AgentMessage, Capability, Encoding
from zmesh.errors import UnknownAgent
from zmesh.functions.catalog import DESCRIBE
from zmesh.gateway.services.functions import function_at
from zmesh.serialization import wire

if TYPE_CHECKING:
    from zmesh import AgentNetwork


def for_request(network: AgentNetwork, to: int | Capability, payload: bytes) -> bytes:
    """Return a request's payload, marked unless it is JSON or goes to an agent that is not a function.

    The payload for an unknown destination is marked too, because that destination may turn out to be a function.
    """
    # The prefix ``DESCRIBE`` asks a function only to validate the arguments that follow.
    if wire.is_json(payload.lstrip(DESCRIBE)):
        return payload
    try:
        if isinstance(to, int):
            agent_id = to
        else:
            agent_id, _, _ = network.registry.capable(to.name)[0]
    except UnknownAgent:
        return _marked(payload)
    takes_bytes = network.registry.agent(agent_id) is not None and function_at(network, agent_id) is None
    return payload if takes_bytes else _marked(payload)


def for_message(payload: bytes) -> bytes:
    """The payload of a one-way message or a job. It gets no reply, so it needs the mark only if it names a class."""
    return _marked(payload) if wire.CLASS_MARK in payload else payload


def expects_packed(network: AgentNetwork, request: AgentMessage) -> bool:
    """Whether a request is packed, and comes from Python. Another gateway client gets its replies unchanged."""
    if request.encoding is not Encoding.PACKED:
        return False
    sender = network.registry.agent(request.from_agent)
    return sender is None or "token" not in sender.metadata


def pack_text(text: str | None, encoding: Encoding) -> bytes:
    """Convert a client's reply to MessagePack: its value if it is JSON, and otherwise the string itself."""
    if text and encoding is Encoding.JSON:
        with suppress(msgspec.DecodeError, *wire.UNWRITABLE):
            return msgspec.msgpack.encode(msgspec.json.decode(text))
    return msgspec.msgpack.encode(text)


def _marked(payload: bytes) -> bytes:
    """Mark MessagePack arguments so that only their declared classes are built. Other payloads stay unchanged."""
    # A request for validation has a prefix. It needs the mark too, because validating builds the arguments.
    arguments = payload.lstrip(DESCRIBE)
    try:
        msgspec.msgpack.decode(arguments, type=msgspec.Raw)
    except msgspec.DecodeError:
        return payload
    except RecursionError:
        # Mark the payload anyway, because the worker may have a higher recursion limit, and decode it.
        pass
    prefix = payload[: len(payload) - len(arguments)]
    if wire.CLASS_MARK in arguments and not prefix:
        # The payload may be a topic's value, which can be a list instead of a map of arguments.
        arguments = wire.as_declared_only_array(payload)
    return prefix + wire.as_declared_only(arguments)
