"""``ZeromqAgent``: the agent that a ZeroMQ client has registered with ``zmesh.register``.

That request never finishes. Each message for the agent is sent to the client as a partial reply to it. If the client
registers the agent as *replaceable*, another agent may take its id while the client is unreachable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final, NoReturn, Self

import msgspec
from msgspec import Meta, Struct

from zmesh import Encoding, MessageType, NetworkError, Overflow
from zmesh.base.model import UNREACHABLE_KEY
from zmesh.frontend.events import BufferedMessage, BurstPool, EventBuffer
from zmesh.gateway.services.agents import durable_fields, mark_unreachable, message_details, register_agent
from zmesh.gateway.services.external_functions import MAX_CONCURRENCY
from zmesh.gateway.services.subscriptions import ClientSubscriptions
from zmesh.gateway.zeromq.messages import SendPart, message_fields

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork
    from zmesh.base.process.tasks import Tasks
    from zmesh.frontend.authorization import Caller

# An idle agent sends a heartbeat at this interval. ZeroMQ hides a lost connection, so a client can detect one only when
# the heartbeats stop.
HEARTBEAT_S: Final = 1.0
BATCH_BYTES: Final = 16 * 1024  # Messages are passed to ZeroMQ together, so that they share its system calls.


class RegisterArguments(Struct, forbid_unknown_fields=True):
    id: int | str | None = None
    capabilities: tuple[str, ...] = ()
    metadata: dict[str, str] = {}
    # By default, the client gets one message at a time. The others wait in the mailbox, where their priorities and TTLs
    # still apply. If a message crashes the client, no other message loses one of its delivery attempts.
    concurrency: Annotated[int, Meta(ge=1, le=MAX_CONCURRENCY)] = 1
    raw: bool = False  # If true, the client gets each payload as bytes, without decoding.
    replaceable: bool = False


class ZeromqAgent:
    """Represents a ZeroMQ client in the mesh, as an ordinary agent.

    The agent's handler puts each message into ``buffer``, from which ``deliver`` sends it to the client. The message
    counts as being handled until the client sends ``zmesh.ack`` for it. ``offers`` withdraws the agent's capabilities
    while the access policy does not allow them.
    """

    def __init__(
        self,
        agent: Agent,
        buffer: EventBuffer,
        offers: ClientSubscriptions,
        network: AgentNetwork,
        arguments: RegisterArguments,
    ) -> None:
        self.agent = agent
        self.buffer = buffer
        self._offers = offers
        self._network = network
        self._is_raw = arguments.raw
        self._is_replaceable = arguments.replaceable

    @classmethod
    async def register(
        cls,
        caller: Caller,
        arguments: RegisterArguments,
        numbers: Iterator[int],
        tasks: Tasks,
        pool: BurstPool | None = None,
    ) -> Self:
        """Create the agent. ``numbers`` yields the ids by which the client acknowledges. Raises ``NetworkError``."""
        buffer = EventBuffer(Overflow.DROP_NEWEST, numbers, pool)
        agent = await register_agent(
            caller,
            buffer.add,
            arguments.id,
            arguments.capabilities,
            arguments.metadata,
            concurrency=arguments.concurrency,
        )
        agent.on_missed(lambda missed: buffer.miss(missed.count))
        # ``ClientSubscriptions`` also manages the capabilities that an agent offers, and *pauses* the forbidden ones.
        # The heartbeats tell the client the reasons, so no callback is needed.
        offers = ClientSubscriptions(caller, agent, tasks, on_pause=lambda _: None)
        return cls(agent, buffer, offers, caller.network, arguments)

    async def deliver(self, encoding: Encoding, send_part: SendPart) -> NoReturn:
        """Send the agent's messages to the client, until the request is cancelled."""
        # The items have only plain values, so they need none of the checks of zmesh's own encoder.
        write = msgspec.json.encode if encoding is Encoding.JSON else msgspec.msgpack.encode
        await send_part(write({"registered": str(self.agent.agent_id)}))
        while True:
            try:
                async with asyncio.timeout(HEARTBEAT_S):
                    entry = await self.buffer.take()
            except TimeoutError:
                paused = list(self._offers.paused.values())
                await send_part(write({"heartbeat": True, "paused": paused} if paused else {"heartbeat": True}))
                continue
            bodies = [write(self._item_of(entry, encoding))]
            size_bytes = len(bodies[0])
            while size_bytes < BATCH_BYTES and self.buffer.is_ready:
                bodies.append(write(self._item_of(await self.buffer.take(), encoding)))
                size_bytes += len(bodies[-1])
            await send_part(*bodies)

    def _item_of(self, entry: BufferedMessage | int, encoding: Encoding) -> dict[str, object]:
        """Convert an entry of the buffer for the client. An integer is a number of messages that were dropped."""
        if isinstance(entry, int):
            return {"missed": entry}
        message = entry.message
        fields = message_fields(message, encoding, is_raw=self._is_raw) | message_details(message)
        fields |= durable_fields(message)
        if message.to_agent is None:
            return {"kind": "broadcast", **fields}
        kind = "request" if message.message_type is MessageType.QUERY else "message"
        return {"kind": kind, "id": entry.number, **fields, "timeout_s": message.remaining_s}

    def set_away(self, *, is_away: bool) -> None:
        """While the client of a replaceable agent is unreachable, other agents are preferred, and may take its id."""
        if self._is_replaceable and not self.must_end():
            mark_unreachable(self.agent, is_unreachable=is_away)

    def must_end(self) -> bool:
        """Whether another agent has taken the id of this replaceable one while the client was unreachable."""
        registry = self._network.registry
        agent_id = self.agent.agent_id
        # Find all agents that hold this id. Their *homes* are the nodes on which they are registered.
        homes = filter(registry.table.is_present, registry.table.index.homes_of(agent_id))
        holders = [registry.agents_of(home)[agent_id] for home in homes]
        if UNREACHABLE_KEY not in self.agent.metadata:
            return False
        # The id is lost if no node has it any more, or if a reachable agent has it.
        return not holders or any(UNREACHABLE_KEY not in holder.metadata for holder in holders)

    def withdraw(self) -> None:
        """Stop offering the capabilities. The agent can still send."""
        self._offers.close()
        self._offers.set_away(is_away=True)

    async def close(self) -> None:
        """Fail the messages that the client has not acknowledged, and unregister the agent."""
        self.buffer.close()
        with suppress(NetworkError):  # The node may have left the mesh.
            await self.agent.close()
