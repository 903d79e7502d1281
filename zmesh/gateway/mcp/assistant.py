"""An AI assistant's agent in the mesh, with a name, a mailbox and a few tools.

Messages wait while the assistant is disconnected. If the connection breaks while it reads messages, they are delivered
again.

The assistant calls the tools through the Model Context Protocol (MCP). ``Assistant`` implements them, and
``AssistantInbox`` holds the messages until the assistant fetches them with the tool ``read``.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import logging
import reprlib
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec import Raw

from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import (
    AgentMessage,
    Capability,
    Encoding,
    MessageType,
    NodeStatus,
    Overflow,
    destination,
    encoded_answer,
)
from zmesh.base.process.tasks import Tasks
from zmesh.errors import HandledElsewhere, MessageFailed, Refused, UnknownAgent, UnknownFunction, UsageError
from zmesh.frontend.authorization import AuthorizedRequest, ClientRights, Frontend
from zmesh.frontend.events import BufferedMessage, EventBuffer, message_numbers
from zmesh.frontend.json_input import for_json
from zmesh.frontend.state import ClientState
from zmesh.gateway.mcp.function_tools import (
    MAX_PATTERNS,
    as_tools,
    described_tool,
    matches,
    progress_to,
    result_of,
    structured,
    summary_of,
)
from zmesh.gateway.mcp.job_tools import AssistantJobs
from zmesh.gateway.mcp.jsonrpc import INVALID_PARAMS, Message, RpcError, ToolRequest, ToolResult, as_text
from zmesh.gateway.raw_json import EMPTY_OBJECT, decoded, is_null, is_object, is_string, members_of, validated
from zmesh.gateway.services.functions import (
    capability_destination,
    describe_agent,
    function_at,
    function_named,
    functions_for,
    is_hidden,
    suggesting_names,
    suggestions,
)
from zmesh.gateway.services.subscriptions import OFFER, ClientSubscriptions, GroupPaused
from zmesh.gateway.services.values import encoding_of, value_fields
from zmesh.topics.backend import SubscribeOptions

if TYPE_CHECKING:  # The tools are described before the library is loaded.
    from zmesh import Agent, AgentNetwork, FunctionInfo

# An assistant's agent id lies in this range. It is derived from the assistant's name, so that it stays the same.
FIRST_ID = 1_000_000_000
IDS = 1_000_000_000
MAX_WAIT_S: Final = 600.0
MAX_MESSAGES: Final = 20  # One call of the tool ``read`` returns at most this many new messages.
# If several ``read`` calls in a row are answered late, at most this many of their messages are repeated.
MAX_REPEATED: Final = 200
DEFAULT_TIMEOUT_S: Final = 60.0
ALONE: Final = "no other machine was found: run 'zmesh-node' on this machine to see how to join a mesh"
MAX_LISTED: Final = 200
MAX_HELD: Final = 1000  # Beyond this many unread direct messages, further ones are refused. Durable ones are exempt.
# The size of those messages is limited too, because they hold flow control credit that the node's other agents need.
MAX_HELD_BYTES: Final = 256 * 1024
# Every MCP client waits at least this long for a tool. A later answer counts as late: the client may have given up.
CLIENT_TIMEOUT_S: Final = 1.0
REPEATED: Final = (
    "the messages in 'repeated' were already returned by your last 'read', but are repeated in case that result did "
    "not reach you. Ignore those whose numbers you have already seen. Pass 'seen' to get each message once"
)

_call: ContextVar[ToolRequest] = ContextVar("call")  # This holds the request of the running tool.


class InboxFull(HandledElsewhere):
    """The assistant has too many messages that it has not read."""


def _content_of(message: AgentMessage) -> dict[str, object]:
    """A packed message as its value, and any other as text."""
    if message.encoding is Encoding.PACKED:
        return value_fields(message)
    return {"text": message.payload.decode(errors="backslashreplace")}


def _wants_answer(entry: BufferedMessage) -> bool:
    return entry.outcome is not None and entry.message.message_type is MessageType.QUERY


def _described_message(entry: BufferedMessage) -> dict[str, object]:
    """The message as shown to the assistant."""
    message = entry.message
    shown = {"message": entry.number, "from": f"{message.from_agent} on {message.sender_node}", **_content_of(message)}
    if message.group is not None:
        shown["group"] = message.group
    if _wants_answer(entry):
        left_s = message.remaining_s
        shown["answer_within_s"] = None if left_s is None else round(left_s)
    return shown


class AssistantInbox:
    """The messages for the assistant, which fetches them by polling with the tool ``read``.

    A message is handled when the assistant asks for the next ones, and a request when it is answered. An unhandled
    durable message is delivered again at the next start.

    Only the latest ``read`` gets messages. A client may time out without cancelling its call: if an answer was late,
    the next ``read`` repeats its messages. No sender waits for an assistant, which may be closed for weeks.
    """

    def __init__(self) -> None:
        numbers = message_numbers()
        self._first_number = next(numbers) + 1
        self.buffer = EventBuffer(Overflow.DROP_OLDEST, numbers)
        self._entries = self.buffer.entries
        # This counts all messages so far. They have consecutive numbers.
        self._count = 0
        # Each ``read`` installs an event of its own here, and its request. An earlier ``read`` notices by that event
        # that it has been superseded.
        self._wakeup = asyncio.Event()
        self._reader: Message | None = None
        # The messages that the latest ``read`` has returned, and whether its answer may not have arrived.
        self._last_batch: list[BufferedMessage] = []
        self._may_have_lost_batch = False

    def take(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        """Handle a message to the assistant's agent. Raises ``InboxFull``."""
        if message.to_agent is not None and not message.is_durable:
            direct = (entry.message for entry in self._entries.values() if entry.outcome is not None)
            held = [len(waiting.payload) for waiting in direct if not waiting.is_durable]
            # An empty inbox accepts a message of any size.
            if held and (len(held) >= MAX_HELD or sum(held) + len(message.payload) > MAX_HELD_BYTES):
                raise InboxFull(
                    f"this assistant has reached its limit of {len(held)} unread messages: send later, or send a "
                    "durable message"
                )
        self._count += 1
        self._wakeup.set()
        return self.buffer.add(message)

    def retain(self, may_receive: Callable[[str | None], bool]) -> None:
        """Drop the messages of groups that the assistant may not hear any more."""
        for entry in [entry for entry in self._entries.values() if not may_receive(entry.message.group)]:
            self.buffer.end(entry, error=GroupPaused(entry.message.group))
        self._last_batch = [entry for entry in self._last_batch if may_receive(entry.message.group)]

    async def read(
        self, call: ToolRequest, wait_s: float, seen: int | None
    ) -> tuple[list[BufferedMessage], list[BufferedMessage]]:
        """Return the unread messages, and the repeated ones. If there are none, wait for one, or for a later ``read``.

        ``seen`` is the last number that the assistant has received; None means all that were returned to it.
        """
        repeated = self._last_batch if self._may_have_lost_batch and seen is None else []
        # Acknowledge the messages that the assistant has received, and mark those after ``seen`` as unread again.
        for entry in list(self._entries.values()):
            if seen is not None and entry.number > seen:
                entry.is_read = False
            elif entry.is_read and not _wants_answer(entry):
                self.buffer.end(entry)

        # Supersede an earlier ``read`` that is still waiting. It wakes up, and returns nothing.
        self._wakeup.set()
        wakeup = asyncio.Event()
        self._wakeup = wakeup
        self._reader = call.message
        self._last_batch = repeated

        # Repeated messages must be returned quickly, or this answer would count as late too.
        timeout_s = min(wait_s, CLIENT_TIMEOUT_S / 2) if repeated else wait_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while wakeup is self._wakeup and not self._unread():
                    await wakeup.wait()
                    wakeup.clear()
        is_superseded = wakeup is not self._wakeup
        if is_superseded:
            return [], []

        new = self._unread()[:MAX_MESSAGES]
        for entry in new:
            entry.is_read = True
        repeated = self._last_batch  # This lacks the messages that ``retain`` has dropped meanwhile.
        self._last_batch = [*repeated[-MAX_REPEATED:], *new]
        self._may_have_lost_batch = asyncio.get_running_loop().time() - call.began >= CLIENT_TIMEOUT_S
        return new, repeated

    def _unread(self) -> list[BufferedMessage]:
        return [entry for entry in self._entries.values() if not entry.is_read]

    def redeliver(self, request: Message) -> None:
        """Return the messages of this request again, if it was the latest ``read``: its answer has not arrived."""
        if request is self._reader:
            # Messages that are still in the buffer become unread. The others stay in the batch, to be repeated.
            for entry in self._last_batch:
                entry.is_read = entry.number not in self._entries
            self._last_batch = [entry for entry in self._last_batch if entry.is_read]
            self._may_have_lost_batch = True

    def answer(self, number: int, text: str) -> None:
        """Answer a request. Raises ``UsageError`` unless the assistant has read it, and its requester still waits."""
        if not self._first_number <= number < self._first_number + self._count:
            raise UsageError(
                f"there is no message {number}: the number is wrong, or is from before a restart, which cancels all "
                "requests. Call 'read' to get the pending messages"
            )
        entry = self._entries.get(number)
        if entry is None or not _wants_answer(entry):
            raise UsageError(
                f"message {number} is not waiting for an answer: it was already answered, or has timed out"
            )
        if not entry.is_read:
            raise UsageError(f"you have not read message {number}: call 'read' first, and answer what it asks")
        self.buffer.end(entry, encoded_answer(text.encode(), encoding_of(text.encode())))
        if entry in self._last_batch:  # The assistant has therefore received the last messages.
            self._may_have_lost_batch = False

    @property
    def unread(self) -> int:
        return len(self._unread())


# -- the tools ---------------------------------------------------------------------------------------------------------

ToolMethod = Callable[..., Awaitable[object]]
# This maps the name of each built-in tool to its description and its method.
TOOLS: Final[dict[str, tuple[str, ToolMethod]]] = {}
_FROM_0: Final = msgspec.Meta(ge=0)
# This maps an annotation to its schema for 'tools/list', its type for validation, and its name in error messages.
_KINDS: Final[dict[str, tuple[dict[str, object], Any, str]]] = {
    "str": ({"type": "string"}, str, "a string"),
    "str | None": ({"type": "string"}, str, "a string"),
    "bool": ({"type": "boolean"}, bool, "true or false"),
    "float": ({"type": "number", "minimum": 0}, Annotated[float, _FROM_0], "a non-negative number"),
    "int": ({"type": "integer"}, Annotated[int, _FROM_0], "a non-negative integer"),
    "int | None": ({"type": "integer", "minimum": 0}, Annotated[int, _FROM_0], "a non-negative integer"),
    "Raw | None": ({"type": "object", "additionalProperties": True}, Raw, "an object"),
    "str | Raw | None": ({"type": "string"}, str, "a string"),
}
_PARAMETER_DESCRIPTIONS: Final = {
    "to": "an agent's id or capability, as 'who' lists them",
    "text": "the message text",
    "name": "the name of a function",
    "arguments": "the function's arguments by name, as 'describe' shows them",
    "timeout_s": f"how long to wait for the answer, in seconds; {MAX_WAIT_S:g} at most",
    "wait_s": f"how long to wait if there is nothing yet, in seconds; {MAX_WAIT_S:g} at most",
    "seen": (
        "the number of the last message that you received, or 0; later messages are returned again, in case they were "
        "lost"
    ),
    "message": "the number of the message, as 'read' returned it",
    "job": "the id of a job; without it, your newest jobs are listed",
    "answer": "the answer to the job's question: a string, or JSON that matches the question's schema",
    "question_id": "the id of the question that you are answering, so that the answer cannot go to a later question",
    "cancel": "true cancels the job",
    "group": "the name of a group (topic), such as team.backend",
    "key": "the key",
    "prefix": "only keys with this prefix",
}


def tool(run: ToolMethod) -> ToolMethod:
    """Register a method of ``Assistant`` as a tool. The assistant sees its docstring and its parameters."""
    TOOLS[run.__name__] = " ".join((run.__doc__ or "").split()), run
    return run


class _ToolFields(msgspec.Struct):
    """The answer of a tool that has other fields besides ``result``."""

    fields: dict[str, object]


class Assistant:
    """One AI assistant in the mesh: its agent, its inbox, and its tools. Implements ``Toolbox``.

    Each method with ``@tool`` is a tool, whose name, parameters and docstring the model reads. An ``Assistant`` exists
    before the mesh is joined, so that it can list its tools at once. Calls of tools wait for ``register`` or ``fail``.
    """

    def __init__(self, name: str, *, has_builtin_tools: bool = True) -> None:
        """Other agents find the assistant by the capability ``name``. Without built-in tools, it takes no messages."""
        self.has_builtin_tools = has_builtin_tools
        self._tools = list(TOOLS) if has_builtin_tools else ["job"]
        self.inbox = AssistantInbox()
        self.tasks = Tasks(IncidentLog(self._report))
        self._name = name
        # This maps a tool's name to its function's name, where the two differed in the last list of tools.
        self._renamed: dict[str, str] = {}
        # These patterns have already been logged as matching no function.
        self._unmatched_patterns: set[str] = set()
        self._registered: tuple[ClientRights, ClientSubscriptions] | None = None
        # ``register`` resolves this future, and ``fail`` gives it an error, which ``result()`` raises in each tool.
        self._agent: asyncio.Future[Agent] = asyncio.get_running_loop().create_future()

    async def described(self, functions: Sequence[str] = ()) -> Sequence[dict[str, object]]:
        """The tools, in the format of ``tools/list``. Functions that are tools replace ``describe`` and ``call``."""
        own = [
            _tool_description(name, *TOOLS[name]) for name in TOOLS if not functions or name not in ("describe", "call")
        ]
        if not functions:
            return own
        await self.wait_until_registered()
        # If joining has failed, the built-in tools are still listed, and each of them reports the error when called.
        found = {} if self._agent.exception() else await self._function_tools(functions)
        if not self.has_builtin_tools:
            # Raise a failure to join here, because there is no tool that could report it.
            self._agent.result()
            own = [_tool_description("job", *TOOLS["job"])] if any(info.durable for info in found.values()) else []
        return [*itertools.starmap(described_tool, found.items()), *own]

    async def _function_tools(self, functions: Sequence[str]) -> dict[str, FunctionInfo]:
        self._rights.check_valid()
        available = await functions_for(self._rights)
        self._report_unmatched(functions, [info.name for info in available])
        found = as_tools(available, functions, self._tools)
        self._renamed = {name: info.name for name, info in found.items() if name != info.name}
        return found

    def _report_unmatched(self, patterns: Sequence[str], names: Sequence[str]) -> None:
        """Log each pattern once that selects no function. Requests still succeed, since a worker may start later."""
        for pattern in patterns:
            # A client over HTTP chooses the patterns of each request, so their number is limited.
            if pattern in self._unmatched_patterns or len(self._unmatched_patterns) >= MAX_PATTERNS:
                continue
            if not any(matches(name, pattern) for name in names):
                self._unmatched_patterns.add(pattern)
                # By default, 'zmesh mcp' prints only errors.
                logging.getLogger("zmesh.mcp").error(
                    "%s gets no tool for %.200r, because no running worker serves a matching function "
                    "that it may call%s",
                    self._name,
                    pattern,
                    suggestions(self._rights, pattern, names),
                )

    async def _tools_for(self, call: ToolRequest) -> dict[str, FunctionInfo]:
        """Look up the function that a call names. If it is not found directly, fetch all functions that are tools."""
        from zmesh.node.network import node_of  # 'zmesh --help' does not import the library

        name = self._renamed.get(call.name, call.name)
        await node_of(self._rights.network).initial_sync.wait_for_reload(Capability(name))
        if name and self._rights.may("ask", name) and function_at(self._rights.network, Capability(name)):
            with contextlib.suppress(UnknownFunction):
                found = as_tools([await function_named(self._rights, name)], call.functions, self._tools)
                if call.name in found:
                    return found
        return await self._function_tools(call.functions)

    async def run(self, call: ToolRequest) -> ToolResult:
        """Run a tool once the mesh is joined. Raises ``NetworkError``, ``RpcError``."""
        if call.name not in self._tools:
            return await self._run_function(call)
        _, run = TOOLS[call.name]
        arguments = _checked_arguments(call.name, run, call.arguments)
        async with self._authorized(call):
            result = await run(self, **arguments)
        if isinstance(result, ToolResult):
            return self._with_notices(result)
        shown: dict[str, object] = result.fields if isinstance(result, _ToolFields) else {"result": result}
        if isinstance(result, list) and len(result) > MAX_LISTED:
            shown = {"result": result[:MAX_LISTED], "not_listed": len(result) - MAX_LISTED}
        shown |= self._notices()
        if run is Assistant.who and self._rights.network.is_alone:
            shown["note"] = ALONE
        return ToolResult([as_text(shown)])

    async def _run_function(self, call: ToolRequest) -> ToolResult:
        found: dict[str, FunctionInfo] = {}
        if call.functions:
            async with self._authorized(call):
                found = await self._tools_for(call)
                info = found.get(call.name)
                if info is not None:
                    self._rights.check("ask", info.name)
                    if info.durable:
                        return self._with_notices(await AssistantJobs(self._rights).start(info, call.arguments, call))
                    result = await result_of(self._rights, self._agent.result(), info, call.arguments, call, MAX_WAIT_S)
                    content = structured(info, result)
                    return self._with_notices(ToolResult([as_text(content)], content))

        names = list(found)[:MAX_LISTED]
        if self.has_builtin_tools or any(info.durable for info in found.values()):
            names += self._tools
        known = ", ".join(names) or "none"
        raise RpcError(INVALID_PARAMS, f"unknown tool {call.name!r:.80}; available: {known}")

    def _with_notices(self, result: ToolResult) -> ToolResult:
        """Append zmesh's own notices as a second text, so that the first has only the function's result."""
        notices = self._notices()
        return msgspec.structs.replace(result, texts=[*result.texts, as_text(notices)]) if notices else result

    async def serve_task(self, call: ToolRequest) -> dict[str, object]:
        """Serve a request about a task once the mesh is joined. Raises ``NetworkError``, ``RpcError``."""
        async with self._authorized(call):
            return await AssistantJobs(self._rights).serve_task(call.name, call.message["params"])

    @contextlib.asynccontextmanager
    async def _authorized(self, call: ToolRequest) -> AsyncIterator[None]:
        """Wait until the mesh is joined, and run the block with the assistant's rights and in the call's trace."""
        if not self._agent.done():
            call.progress(0.0, "joining the mesh")
        await self.wait_until_registered()
        self._agent.result()
        _call.set(call)
        with AuthorizedRequest(self._rights), self._rights.network.continue_trace(call.trace_headers):
            self._rights.check_valid()
            yield
            self._rights.check_valid()

    def _notices(self) -> dict[str, object]:
        """What the assistant should know after any tool: unread messages, and paused groups."""
        shown: dict[str, object] = {"unread_messages": self.inbox.unread} if self.inbox.unread else {}
        if paused := list(filter(None, self._subscriptions.paused.values())):
            shown["paused"] = paused
        return shown

    def _report(self, incident: Incident) -> None:
        if self._registered is None:
            logging.getLogger("zmesh.mcp").error("%s", incident.reason)
        else:
            self._rights.network.report_incident(incident.kind, incident.reason, incident.source)

    async def register(self, network: AgentNetwork, rights: ClientRights | None = None) -> Agent:
        """Register the assistant's agent. Its id is derived from the names of the node and the assistant.

        ``rights`` are those of the token that the assistant has sent to a gateway. Without them, it has its own node.
        """
        rights = rights or ClientRights(network, Frontend.MCP)
        agent_id = FIRST_ID + zlib.crc32(f"{network.node_id}\n{self._name}".encode()) % IDS
        capabilities = [self._name] if self.has_builtin_tools and rights.may(OFFER, self._name) else []
        metadata = {"kind": "assistant"}
        if rights.name:
            metadata["token"] = rights.name
        # The mailbox fills before the inbox if few handlers may run. Then it refuses messages too.
        agent = await network.register_agent(
            agent_id, capabilities, self._handle_message, metadata, overflow=Overflow.FAIL
        )
        subscriptions = ClientSubscriptions(
            rights, agent, self.tasks, lambda _: self.inbox.retain(self._subscriptions.may_receive)
        )
        self._registered = rights, subscriptions
        if capabilities:
            # Unlike ``may``, ``decide`` lets the dry run of a policy count this offer.
            rights.decide(OFFER, self._name)
        elif self.has_builtin_tools:
            subscriptions.offer_when_allowed(self._name)
        agent.on_missed(lambda missed: self.inbox.buffer.miss(missed.count))
        if self._agent.done():  # An earlier attempt has failed.
            self._agent = asyncio.get_running_loop().create_future()
        self._agent.set_result(agent)
        return agent

    def _handle_message(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        if not self.has_builtin_tools:
            if message.to_agent is not None:
                raise HandledElsewhere("this assistant only calls functions, and reads no messages")
            return None
        if self._subscriptions.may_receive(message.group):
            return self.inbox.take(message)
        if message.to_agent is not None:
            raise GroupPaused(message.group)
        return None

    def close(self) -> None:
        """Stop following the assistant's rights, because its agent is closed."""
        self._subscriptions.close()

    async def wait_until_registered(self) -> None:
        """Wait until the assistant has joined the mesh, or ``fail`` has reported an error."""
        await asyncio.wait((self._agent,))

    async def join_groups(self, groups: Iterable[str], *, may_wait: bool = False) -> None:
        """Join groups, whose messages the assistant then reads too. Raises ``Refused``, ``UsageError``.

        With ``may_wait``, a forbidden group is joined as soon as it is allowed.
        """
        for group in groups:
            try:
                if group not in self._subscriptions:
                    await self._subscriptions.join(SubscribeOptions(group))
            except Refused as refusal:
                if not may_wait:
                    raise
                self._rights.record_refusal(refusal)
                self._subscriptions.join_when_allowed(SubscribeOptions(group), refusal)

    def fail(self, error: Exception) -> None:
        """Report to the tools that the mesh, or one of its groups, could not be joined."""
        if self._agent.done():
            self._agent = asyncio.get_running_loop().create_future()
        self._agent.set_exception(error)
        self._agent.exception()  # This marks the error as seen, because there may be no tool that waits for it.

    @property
    def _network_and_agent(self) -> tuple[AgentNetwork, Agent]:
        return self._rights.network, self._agent.result()

    @property
    def _rights(self) -> ClientRights:
        rights, _ = self._registration
        return rights

    @property
    def _subscriptions(self) -> ClientSubscriptions:
        _, subscriptions = self._registration
        return subscriptions

    @property
    def _registration(self) -> tuple[ClientRights, ClientSubscriptions]:
        if self._registered is None:
            raise UsageError("this server has not joined the mesh yet")
        return self._registered

    def _destination(self, to: str) -> int | Capability:
        """The destination of a message. Raises ``Refused``, ``UsageError``."""
        found = destination(to)
        if isinstance(found, int):
            self._rights.check("send to", found)
            return found
        self._rights.check("ask", to)
        return capability_destination(self._rights.network, to)

    @tool
    async def who(self) -> object:
        """List the agents of the mesh, what they can do, and where they are."""
        network, own = self._network_and_agent
        await network.wait_for_news()
        nodes = {node.node_id: node for node in network.registry.nodes()}
        listed = []
        for agent in network.registry.agents():
            if nodes[agent.node_id].status is not NodeStatus.ACTIVE or is_hidden(self._rights, agent):
                continue
            fields: dict[str, object] = {"id": agent.agent_id, "can": list(agent.capabilities), "on": agent.node_id}
            fields |= describe_agent(agent)
            if agent.agent_id == own.agent_id and agent.node_id == network.node_id:
                fields["you"] = True
            listed.append(fields)
        return listed

    @tool
    async def describe(self, name: str = "") -> object:
        """List the typed functions of the mesh. With a name, show the JSON schemas of its arguments and its result."""
        if name:
            return await function_named(self._rights, name)
        return [summary_of(info) for info in await functions_for(self._rights)]

    @tool
    async def call(self, name: str, arguments: Raw | None = None, timeout_s: float = DEFAULT_TIMEOUT_S) -> object:
        """Call a function that 'describe' lists, and wait for its result. Of a stream you get the list of its items.
        A durable function starts a job: if you get its id, follow it with 'job'.
        """
        info = await function_named(self._rights, name)
        limit_s = min(timeout_s, MAX_WAIT_S)
        given = arguments or EMPTY_OBJECT
        if info.durable:
            return await AssistantJobs(self._rights).start(info, given, _call.get())
        result = await result_of(self._rights, self._agent.result(), info, given, _call.get(), limit_s)
        return _ToolFields({"result": result})

    @tool
    async def job(
        self,
        job: str = "",
        wait_s: float = 0.0,
        answer: str | Raw | None = None,
        question_id: str = "",
        cancel: bool = False,
    ) -> object:
        """Show a job's progress, question, result or error; or answer its question, or cancel it. With wait_s, wait
        until it has ended or asks. Jobs go on while you are away.
        """
        jobs = AssistantJobs(self._rights)
        if job:
            return _ToolFields(await jobs.use(job, min(wait_s, MAX_WAIT_S), answer, question_id, cancel=cancel))
        if cancel or answer is not None:
            raise UsageError("specify the job to answer or cancel: without arguments, this tool lists your jobs")
        return await jobs.newest()

    @tool
    async def ask(self, to: str, text: str, timeout_s: float = DEFAULT_TIMEOUT_S) -> object:
        """Ask an agent, and wait for its answer."""
        _, own = self._network_and_agent
        found = self._destination(to)
        on_progress = progress_to(_call.get(), itertools.count(1))
        with suggesting_names(self._rights, found):
            answer = await own.request(
                found,
                text.encode(),
                encoding=encoding_of(text.encode()),
                timeout_s=min(timeout_s, MAX_WAIT_S),
                on_progress=on_progress,
            )
        content = _content_of(answer)
        return content.get("text", content.get("value", content))

    @tool
    async def send(self, to: str, text: str) -> object:
        """Send a message to an agent, without an answer. If you send to the id of an agent that is away, the message
        waits on your node. It arrives only when that agent and your node are in the mesh at the same time.
        """
        network, own = self._network_and_agent
        destination = self._destination(to)
        await network.wait_for_news()
        if isinstance(destination, Capability) and not network.registry.agents(capability=to):
            raise UnknownAgent(
                f"no agent currently has the capability {to!r}: 'who' lists those that are online. To reach an "
                "offline agent, send to its id"
            )
        with suggesting_names(self._rights, destination):
            receipt = await own.send(destination, text.encode(), encoding=encoding_of(text.encode()), durable=True)
        queued = f"stored, and being delivered as {receipt.message_id}"
        if isinstance(destination, Capability):
            return queued
        receiver = network.registry.agent(destination)
        if receiver is not None and receiver.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE):
            return queued
        sender = "the gateway's node" if self._rights.name else "your own 'zmesh mcp'"
        waits = (
            f"stored as {receipt.message_id} for the agent {destination}, which is offline. It waits on "
            f"{network.node_id}, and is delivered only when that agent and {sender} are running at the same time"
        )
        if receiver is not None:
            return waits
        return (
            f"no agent with the id {destination} is currently known: it is offline, or the id is wrong ('who' lists "
            f"the ids). The message is {waits}. If the id is wrong, tell your user that 'zmesh dead-letters purge "
            f"--waiting --node {network.node_id} --to {destination}' deletes it while that node is stopped"
        )

    @tool
    async def read(self, wait_s: float = 0.0, seen: int | None = None) -> object:
        """Read your new messages. If one has 'answer_within_s', its sender waits for you to call 'answer'. Read again
        until there are none: the next message of another assistant comes only after you have read its last one.
        """
        new, repeated = await self.inbox.read(_call.get(), min(wait_s, MAX_WAIT_S), seen)
        fields: dict[str, object] = {"result": list(map(_described_message, new))}
        if repeated:
            fields |= {"repeated": list(map(_described_message, repeated)), "note": REPEATED}
        missed = self.inbox.buffer.take_missed() if new else 0
        if missed:
            fields["missed_messages"] = missed
        return _ToolFields(fields)

    @tool
    async def answer(self, message: int, text: str) -> object:
        """Answer a message that you have read, if it wants an answer."""
        self.inbox.answer(message, text)
        return "answered"

    @tool
    async def publish(self, group: str, text: str) -> object:
        """Send a message to all agents of a group. Typed subscribers need JSON."""
        from zmesh.frontend.topics import prepare_publish, publish_payload  # 'zmesh --help' does not need the node.

        network, own = self._network_and_agent
        await prepare_publish(self._rights, group)
        receipt = await publish_payload(network, own, group, text.encode(), encoding_of(text.encode()))
        with contextlib.suppress(MessageFailed):
            await receipt.delivered(timeout_s=DEFAULT_TIMEOUT_S)
        return "published"

    @tool
    async def get(self, key: str) -> object:
        """Read a value that the mesh shares."""
        contents = await ClientState(self._rights).contents(key)
        return {kind: _readable(value) for kind, value in contents.items()} or None

    @tool
    async def put(self, key: str, text: str) -> object:
        """Write a value that the mesh shares."""
        await ClientState(self._rights).replace(key, text.encode())
        return "written"

    @tool
    async def keys(self, prefix: str = "") -> object:
        """List the keys of the values that the mesh shares."""
        return await ClientState(self._rights).keys(prefix)


def _readable(value: object) -> object:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else for_json(value)


def _parameters(run: ToolMethod) -> dict[str, inspect.Parameter]:
    return {name: each for name, each in inspect.signature(run).parameters.items() if name != "self"}


def _tool_description(name: str, text: str, run: ToolMethod) -> dict[str, object]:
    parameters = _parameters(run)
    properties = {}
    for parameter in parameters.values():
        type_schema, _, _ = _KINDS[parameter.annotation]
        described = type_schema | {"description": _PARAMETER_DESCRIPTIONS[parameter.name]}
        if parameter.default not in (parameter.empty, None):
            described["default"] = parameter.default
        properties[parameter.name] = described
    required = [each.name for each in parameters.values() if each.default is each.empty]
    schema = {"type": "object", "properties": properties, "required": required, "additionalProperties": False}
    return {"name": name, "description": text, "inputSchema": schema}


def _checked_arguments(name: str, run: ToolMethod, given: Raw) -> dict[str, Any]:
    """Validate and convert a tool's arguments. Raises ``UsageError`` for missing and unknown ones.

    Assistants also write numbers as strings, ids as numbers, objects as JSON in a string, and null for omitted
    arguments. This is accepted.
    """
    parameters = _parameters(run)
    try:
        members = members_of(given, parameters)
    except msgspec.DecodeError as error:
        raise UsageError(f"{name}: {error!s:.200}; it takes {', '.join(parameters) or 'no arguments'}") from None
    arguments = {key: value for key, value in members.items() if not is_null(value) or key not in parameters}
    missing = [each.name for each in parameters.values() if each.default is each.empty and each.name not in arguments]
    unknown = [key for key in arguments if key not in parameters]
    if missing or unknown:
        wrong = [f"needs {each!r}" for each in missing] + [f"has no {each!r:.80}" for each in unknown[:MAX_LISTED]]
        raise UsageError(f"{name} {' and '.join(wrong)}; it takes {', '.join(parameters) or 'no arguments'}")
    return {key: _converted(name, parameters[key], value) for key, value in arguments.items()}


def _converted(name: str, parameter: inspect.Parameter, raw: Raw) -> object:
    """Convert one argument to its parameter's type. A value that is meant for a function or a job stays encoded."""
    _, kind, wanted = _KINDS[parameter.annotation]
    if parameter.name == "answer" and not is_string(raw):
        return raw
    if parameter.name == "arguments" and is_object(raw):
        return raw
    try:
        value = decoded(raw)
        if parameter.name == "arguments" and isinstance(value, str):
            raw = validated(value)
    except msgspec.DecodeError as error:
        raise UsageError(f"{parameter.name!r} of {name} must be {wanted}: {error}") from None
    if parameter.name in ("to", "job", "question_id") and isinstance(value, int):
        return str(value)
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        if parameter.name != "arguments":
            return msgspec.convert(value, kind, strict=False)
        if is_object(raw):
            return raw
    raise UsageError(f"{parameter.name!r} of {name} must be {wanted}, not {reprlib.repr(value)}")
