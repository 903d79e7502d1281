"""Adapts payloads between gateway clients and Python code in the mesh.

MessagePack from a Python caller can name classes, which the receiving function then builds. Such a payload contains the
key ``wire.CLASS_MARK``. A gateway client must not choose classes, so the gateway *restricts* its payloads: it rewrites
the header of the outermost map or array to a special form, with the same contents. That header makes the function use
only the classes and fields that its signature declares, as it does for JSON, both in the arguments and in the reply.

Arguments can follow the prefix ``DESCRIBE``, which asks the function only to validate them. They are restricted too,
because validating builds them.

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
    """Return a request's payload, restricted unless it is JSON or goes to an agent that is not a function.

    The payload for an unknown destination is restricted too, because that destination may turn out to be a function.
    """
    if wire.is_json(payload.lstrip(DESCRIBE)):
        return payload
    try:
        if isinstance(to, int):
            agent_id = to
        else:
            # The first agent with the capability stands for all of them.
            agent_id, _, _ = network.registry.capable(to.name)[0]
    except UnknownAgent:
        return _restricted(payload)
    takes_bytes = network.registry.agent(agent_id) is not None and function_at(network, agent_id) is None
    return payload if takes_bytes else _restricted(payload)


def for_message(payload: bytes) -> bytes:
    """Return the payload of a one-way message or a job, restricted if it names classes.

    A request is restricted even without class names, because the header also limits its reply. Here there is no reply.
    """
    return _restricted(payload) if wire.CLASS_MARK in payload else payload


def expects_packed(network: AgentNetwork, request: AgentMessage) -> bool:
    """Whether a request is MessagePack from Python. Another gateway client gets its replies unchanged."""
    if request.encoding is not Encoding.PACKED:
        return False
    sender = network.registry.agent(request.from_agent)
    # The agent of a gateway client has the name of its token in its metadata.
    is_from_gateway_client = sender is not None and "token" in sender.metadata
    return not is_from_gateway_client


def pack_text(text: str | None, encoding: Encoding) -> bytes:
    """Convert a client's reply to MessagePack: its value if it is JSON, and otherwise the string itself."""
    if text and encoding is Encoding.JSON:
        with suppress(msgspec.DecodeError, *wire.UNWRITABLE):
            return msgspec.msgpack.encode(msgspec.json.decode(text))
    return msgspec.msgpack.encode(text)


def _restricted(payload: bytes) -> bytes:
    """Restrict a MessagePack payload to the declared classes. Other payloads stay unchanged."""
    arguments = payload.lstrip(DESCRIBE)
    try:
        msgspec.msgpack.decode(arguments, type=msgspec.Raw)
    except msgspec.DecodeError:
        return payload
    except RecursionError:
        # Restrict the payload anyway, because the worker may have a higher recursion limit, and decode it.
        pass

    # A function's arguments are a map, which ``as_declared_only`` restricts. An array can be the value of a topic,
    # which has no reply and no ``DESCRIBE`` prefix, so it needs restricting only if it names classes. Each of the two
    # functions leaves the other kind of value unchanged.
    describe_prefix = payload[: len(payload) - len(arguments)]
    names_classes = wire.CLASS_MARK in arguments
    if names_classes and not describe_prefix:
        arguments = wire.as_declared_only_array(arguments)
    return describe_prefix + wire.as_declared_only(arguments)
