"""An AI assistant's agent in the mesh, with a name, a mailbox and a few tools.

Messages wait while the assistant is disconnected. If the connection breaks while it reads messages, they are delivered
again.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import json
import zlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Annotated, Any, Final, Protocol

import msgspec

from zmesh.errors import MessageFailed, UnknownAgent, UsageError
from zmesh.gateway.mcp import Progress
from zmesh.model import AgentMessage, Capability, MessageType, NodeStatus, destination, now_ms

if TYPE_CHECKING:  # the tools are described before the library is loaded
    from zmesh import Agent, AgentNetwork
    from zmesh import Progress as Heard

FIRST_ID, IDS = 1_000_000_000, 1_000_000_000  # derived from the assistants' names, so that they stay the same
MOST_WAIT_S: Final = 600.0
MOST_MESSAGES: Final = 20  # that one call reads
DEFAULT_TIMEOUT_S: Final = 60.0
ALONE: Final = "no other machine is seen: run 'zmesh-node' on this one to see how to join a mesh"
MOST_LISTED: Final = 200

_tell: ContextVar[Progress] = ContextVar("progress")  # of the running tool


class Letter:
    """A message for the assistant. Its handler waits until the assistant has read or answered it."""

    def __init__(self, number: int, message: AgentMessage) -> None:
        self.number = number
        self.message = message
        self.is_read = False
        self.outcome: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()

    @property
    def wants_answer(self) -> bool:
        return self.message.message_type is MessageType.QUERY

    def described(self) -> dict[str, object]:
        """The message as shown to the assistant."""
        message = self.message
        text: dict[str, object] = {"text": message.payload.decode(errors="backslashreplace")}
        told: dict[str, object] = {
            "message": self.number,
            "from": f"{message.from_agent} on {message.sender_node}",
        } | text
        if message.group is not None:
            told["group"] = message.group
        if self.wants_answer:
            left_s = message.remaining_s
            told["answer_within_s"] = None if left_s is None else round(left_s)
        return told

    def end(self, answer: bytes | None = None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(answer)


class Inbox:
    """The messages for the assistant.

    A message is handled when the assistant asks for the next ones, and a request when it is answered. An unhandled
    durable message is delivered again at the next start.

    A conversation can outlive this process, and the assistant then still knows the numbers of earlier messages. So
    numbers count up from the time of the start in microseconds, which JavaScript's numbers still hold exactly.
    """

    def __init__(self) -> None:
        self._letters: dict[int, Letter] = {}
        self._first = self._next = now_ms() * 1000
        self._news = asyncio.Event()
        self._read_last: list[Letter] = []

    async def take(self, message: AgentMessage) -> bytes | None:
        """Handle a message to the assistant's agent."""
        letter = Letter(self._next, message)
        self._next += 1
        self._letters[letter.number] = letter
        self._news.set()
        try:
            return await letter.outcome
        finally:
            self._letters.pop(letter.number, None)

    async def read(self, wait_s: float, seen: int | None = None) -> list[Letter]:
        """Return the unread messages. If there are none, wait for one.

        ``seen`` is the last number that the assistant has received; None means all that were returned to it.
        """
        for letter in list(self._letters.values()):
            if seen is not None and letter.number > seen:
                letter.is_read = False
            elif letter.is_read and not letter.wants_answer:
                letter.end()
        self._news.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while not (new := self._unread()):
                    await self._news.wait()
                    self._news.clear()
        self._read_last = new = self._unread()[:MOST_MESSAGES]
        for letter in new:
            letter.is_read = True
        return new

    def _unread(self) -> list[Letter]:
        return [letter for letter in self._letters.values() if not letter.is_read and not letter.outcome.done()]

    def take_back(self) -> None:
        """Mark the last returned messages as unread, because they have not reached the assistant."""
        for letter in self._read_last:
            letter.is_read = False

    def answer(self, number: int, text: str) -> None:
        """Answer a request. Raises ``UsageError`` unless the assistant has read it, and its requester still waits."""
        if not self._first <= number < self._next:
            raise UsageError(
                f"there is no message {number}: the number is wrong, or from before a restart, which ends all "
                "requests. Call 'read' for those that wait now"
            )
        letter = self._letters.get(number)
        if letter is None or not letter.wants_answer or letter.outcome.done():
            raise UsageError(f"message {number} does not wait for an answer: it was answered, or its time is over")
        if not letter.is_read:
            raise UsageError(f"you have not read message {number}: call 'read' first, and answer what it asks")
        letter.end(text.encode())

    @property
    def unread(self) -> int:
        return len(self._unread())


# -- the tools ---------------------------------------------------------------------------------------------------------

Run = Callable[..., Awaitable[object]]
TOOLS: Final[dict[str, tuple[str, Run]]] = {}
_FROM_0: Final = msgspec.Meta(ge=0)
# By annotation: the schema for 'tools/list', the type for validation, and its name for people.
_KINDS: Final[dict[str, tuple[dict[str, object], Any, str]]] = {
    "str": ({"type": "string"}, str, "a text"),
    "float": ({"type": "number", "minimum": 0}, Annotated[float, _FROM_0], "a number from 0"),
    "int": ({"type": "integer"}, Annotated[int, _FROM_0], "a whole number from 0"),
    "int | None": ({"type": "integer", "minimum": 0}, Annotated[int, _FROM_0], "a whole number from 0"),
}
_WORDS: Final = {
    "to": "an agent's id or capability, as 'who' lists them",
    "text": "what to say",
    "timeout_s": f"how long to wait for the answer, in seconds; {MOST_WAIT_S:g} at most",
    "wait_s": f"how long to wait if there is no message yet, in seconds; {MOST_WAIT_S:g} at most",
    "seen": "the number of the last message that you got, or 0: later ones are returned again if they were lost",
    "message": "the number of the message, as 'read' returned it",
    "group": "a name with dots, such as team.backend",
    "key": "the name of the value",
    "prefix": "only keys that begin with this",
}


def tool(run: Run) -> Run:
    """Register a method of ``Assistant`` as a tool. The assistant sees its docstring and its parameters."""
    TOOLS[run.__name__] = " ".join((run.__doc__ or "").split()), run
    return run


class Rights(Protocol):
    """The rights of an assistant. ``act`` is a word of the mesh's policy, such as ``publish to``."""

    def check(self, act: str, target: str | int) -> None:
        """Raise ``Refused`` unless the act is allowed."""

    def may(self, act: str, target: str | int) -> bool:
        """Whether the act is allowed."""


class AllRights:
    """The rights of an assistant with its own node. Other nodes check what it does."""

    def check(self, act: str, target: str | int) -> None: ...

    def may(self, act: str, target: str | int) -> bool:
        return True


class Assistant:
    """Implements ``Toolbox`` with an agent of the assistant."""

    def __init__(self, name: str, rights: Rights) -> None:
        """``name`` is the capability by which others find it."""
        self.inbox = Inbox()
        self._name = name
        self._rights = rights
        self._agent: asyncio.Future[Agent] = asyncio.get_running_loop().create_future()
        self._network: AgentNetwork | None = None
        self._groups: set[str] = set()  # joined groups
        self._has_token = False  # it is an agent on a gateway's node, and has no node of its own

    def described(self) -> Sequence[dict[str, object]]:
        """The tools, in the format of ``tools/list``."""
        return [_described(name, text, run) for name, (text, run) in TOOLS.items()]

    async def run(self, name: str, arguments: dict[str, Any], progress: Progress) -> str:
        """Run a tool once the mesh is joined. Returns its result as JSON. Raises ``NetworkError``."""
        if name not in TOOLS:
            raise UsageError(f"there is no tool {name!r}; there are {', '.join(TOOLS)}")
        _, run = TOOLS[name]
        arguments = _checked(name, run, arguments)
        if not self._agent.done():
            progress(0.0, "joining the mesh")
        await self.entered()
        self._agent.result()
        _tell.set(progress)
        result = await run(self, **arguments)
        told: dict[str, object] = {"result": result}
        if isinstance(result, list) and len(result) > MOST_LISTED:
            told = {"result": result[:MOST_LISTED], "not_listed": len(result) - MOST_LISTED}
        if self.inbox.unread:
            told["unread_messages"] = self.inbox.unread
        if run is Assistant.who and self._here[0].is_alone:
            told["note"] = ALONE
        return json.dumps(told, ensure_ascii=False)

    async def enter(self, network: AgentNetwork, token: str = "") -> Agent:
        """Register the assistant's agent. Its id is derived from the names of the node and the assistant.

        ``token`` is the name of the token that the assistant has sent to a gateway.
        """
        self._network, self._has_token = network, bool(token)
        agent_id = FIRST_ID + zlib.crc32(f"{network.node_id}\n{self._name}".encode()) % IDS
        able = [self._name] if self._rights.may("offer", self._name) else []
        about = {"kind": "assistant"} | ({"token": token} if token else {})
        agent = await network.register_agent(agent_id, able, handler=self.inbox.take, metadata=about)
        if self._agent.done():  # it could not enter before
            self._agent = asyncio.get_running_loop().create_future()
        self._agent.set_result(agent)
        return agent

    async def entered(self) -> None:
        """Wait until the assistant has joined the mesh, or ``fail`` has reported an error."""
        await asyncio.wait((self._agent,))

    async def hear(self, groups: Iterable[str]) -> None:
        """Join groups, whose messages the assistant then reads too. Raises ``Refused``, ``UsageError``."""
        for group in groups:
            if group not in self._groups:
                self._rights.check("subscribe to", group)
                await self._agent.result().join_group(group)
                self._groups.add(group)

    def fail(self, error: Exception) -> None:
        """Report to the tools that the mesh, or one of its groups, could not be joined."""
        if self._agent.done():
            self._agent = asyncio.get_running_loop().create_future()
        self._agent.set_exception(error)
        self._agent.exception()  # marks the error as seen, because no tool may be waiting

    @property
    def _here(self) -> tuple[AgentNetwork, Agent]:
        if self._network is None:
            raise UsageError("the mesh is not joined yet")
        return self._network, self._agent.result()

    def _destination(self, to: str) -> int | Capability:
        """The destination of a message. Raises ``Refused``, ``UsageError``."""
        found = destination(to)
        if isinstance(found, int):
            self._rights.check("send to", found)
        else:
            self._rights.check("ask", to)
        return found

    @tool
    async def who(self) -> object:
        """List the agents of the mesh, what they can do, and where they are."""
        network, own = self._here
        await network.wait_for_news()
        nodes = {node.node_id: node for node in network.registry.nodes()}
        return [
            {"id": agent.agent_id, "can": list(agent.capabilities), "on": agent.node_id, **dict(agent.metadata)}
            | ({"you": True} if agent.agent_id == own.agent_id and agent.node_id == network.node_id else {})
            for agent in network.registry.agents()
            if nodes[agent.node_id].status is NodeStatus.ACTIVE
        ]

    @tool
    async def ask(self, to: str, text: str, timeout_s: float = DEFAULT_TIMEOUT_S) -> object:
        """Ask an agent, and wait for its answer."""
        _, own = self._here
        tell, steps = _tell.get(), itertools.count(1)

        def hear(progress: Heard) -> None:
            tell(next(steps), progress.text or f"{progress.fraction or 0:.0%}")

        answer = await own.request(
            self._destination(to), text.encode(), timeout_s=min(timeout_s, MOST_WAIT_S), on_progress=hear
        )
        return answer.payload.decode(errors="backslashreplace")

    @tool
    async def send(self, to: str, text: str) -> object:
        """Send a message to an agent, without an answer. If you send to the id of an agent that is away, the message
        waits on your node. It arrives only when that agent and your node are in the mesh at the same time.
        """
        network, own = self._here
        destination = self._destination(to)
        await network.wait_for_news()
        if isinstance(destination, Capability) and not network.registry.agents(capability=to):
            raise UnknownAgent(
                f"no agent has the capability {to!r} now: 'who' lists those that are there. "
                "To reach one that is away, send to its id"
            )
        receipt = await own.send(destination, text.encode(), durable=True)
        on_its_way = f"kept, and on its way as {receipt.message_id}"
        if isinstance(destination, Capability):
            return on_its_way
        there = network.registry.agent(destination)
        if there is not None and there.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE):
            return on_its_way
        sender = "the gateway's node" if self._has_token else "your own 'zmesh mcp'"
        waits = (
            f"kept as {receipt.message_id} for the agent {destination}, which is not there now. It waits on "
            f"{network.node_id}, and arrives only when that agent and {sender} run at the same time"
        )
        if there is not None:
            return waits
        return (
            f"no agent with the id {destination} is known now: it is away, or the id is wrong ('who' lists the ids). "
            f"The message is {waits}. If the id is wrong, tell your user that 'zmesh dead-letters purge --waiting "
            f"--node {network.node_id} --to {destination}' deletes it while that node is stopped"
        )

    @tool
    async def read(self, wait_s: float = 0.0, seen: int | None = None) -> object:
        """Read your new messages. If one has 'answer_within_s', its sender waits for you to call 'answer'. Read again
        until there are none: the next message of another assistant comes only after you have read its last one.
        """
        return [letter.described() for letter in await self.inbox.read(min(wait_s, MOST_WAIT_S), seen)]

    @tool
    async def answer(self, message: int, text: str) -> object:
        """Answer a message that you have read, if it wants an answer."""
        self.inbox.answer(message, text)
        return "answered"

    @tool
    async def publish(self, group: str, text: str) -> object:
        """Send a message to all agents of a group."""
        _, own = self._here
        self._rights.check("publish to", group)
        receipt = await own.publish(group, text.encode())
        with contextlib.suppress(MessageFailed):
            await receipt.delivered(timeout_s=DEFAULT_TIMEOUT_S)
        return "published"

    @tool
    async def get(self, key: str) -> object:
        """Read a value that the mesh shares."""
        network, _ = self._here
        self._rights.check("read", key)
        return {kind: _readable(value) for kind, value in (await network.state.contents(key)).items()} or None

    @tool
    async def put(self, key: str, text: str) -> object:
        """Write a value that the mesh shares."""
        state = self._here[0].state
        self._rights.check("write", key)
        there = await state.siblings(key) if state.may_read(key) else None  # some nodes may write but not read
        await state.put(key, text.encode(), seen=there)
        await state.flushed()
        return "written"

    @tool
    async def keys(self, prefix: str = "") -> object:
        """List the keys of the values that the mesh shares."""
        network, _ = self._here
        found = await network.state.keys(prefix)
        return [key for key in found if self._rights.may("read", key)]


def group_to_hear(group: str) -> str:
    """Check the name or pattern of a group before the mesh is joined. Raises ``UsageError``."""
    from zmesh.messaging.arguments import checked_group  # slow, and only needed by assistants with groups

    return checked_group(group)


def _readable(value: object) -> object:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else msgspec.to_builtins(value)


def _parameters(run: Run) -> dict[str, inspect.Parameter]:
    return {name: each for name, each in inspect.signature(run).parameters.items() if name != "self"}


def _described(name: str, text: str, run: Run) -> dict[str, object]:
    parameters = _parameters(run)
    properties = {
        each.name: _KINDS[each.annotation][0]
        | {"description": _WORDS[each.name]}
        | ({} if each.default in (each.empty, None) else {"default": each.default})
        for each in parameters.values()
    }
    required = [each.name for each in parameters.values() if each.default is each.empty]
    schema = {"type": "object", "properties": properties, "required": required, "additionalProperties": False}
    return {"name": name, "description": text, "inputSchema": schema}


def _checked(name: str, run: Run, given: dict[str, Any]) -> dict[str, Any]:
    """Validate and convert a tool's arguments. Raises ``UsageError`` for missing and unknown ones.

    Assistants also write numbers as text, ids as numbers, and null for omitted arguments. This is accepted.
    """
    parameters = _parameters(run)
    arguments = {key: value for key, value in given.items() if value is not None or key not in parameters}
    missing = [each.name for each in parameters.values() if each.default is each.empty and each.name not in arguments]
    unknown = [key for key in arguments if key not in parameters]
    if missing or unknown:
        wrong = [f"needs {each!r}" for each in missing] + [f"has no {each!r}" for each in unknown]
        raise UsageError(f"{name} {' and '.join(wrong)}; it takes {', '.join(parameters) or 'no arguments'}")
    return {key: _converted(name, parameters[key], value) for key, value in arguments.items()}


def _converted(name: str, parameter: inspect.Parameter, value: object) -> object:
    if parameter.name == "to" and isinstance(value, int):
        return str(value)
    _, kind, wanted = _KINDS[parameter.annotation]
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError:
        raise UsageError(f"{parameter.name!r} of {name} is {wanted}, not {value!r:.100}") from None
