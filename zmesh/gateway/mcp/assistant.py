"""An AI assistant's agent in the mesh, with a name, a mailbox and a few tools.

Messages wait while the assistant is disconnected. If the connection breaks while it reads messages, they are delivered
again.

The assistant calls tools through the Model Context Protocol (MCP). There are two kinds. The *built-in tools*, such as
``who`` and ``read``, are methods of ``Assistant``. The *function tools* are those functions of the mesh that the client
has selected by names or patterns (``function_tools.py``).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import zlib
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import Raw

from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import (
    AgentMessage,
    Capability,
    NodeStatus,
    Overflow,
    destination,
)
from zmesh.base.process.tasks import Tasks
from zmesh.errors import HandledElsewhere, MessageFailed, Refused, UnknownAgent, UnknownFunction, UsageError
from zmesh.frontend.authorization import AuthorizedRequest, ClientRights, Frontend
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
from zmesh.gateway.mcp.inbox import AssistantInbox, described_message, message_content
from zmesh.gateway.mcp.job_tools import AssistantJobs
from zmesh.gateway.mcp.jsonrpc import INVALID_PARAMS, RpcError
from zmesh.gateway.mcp.tool_parameters import MAX_WAIT_S, ToolMethod, checked_arguments, tool_description
from zmesh.gateway.mcp.toolbox import ToolRequest, ToolResult, as_text
from zmesh.gateway.raw_json import EMPTY_OBJECT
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
from zmesh.gateway.services.values import encoding_of
from zmesh.topics.backend import SubscribeOptions

if TYPE_CHECKING:  # The tools are described before the library is loaded.
    from zmesh import Agent, AgentNetwork, FunctionInfo

# An assistant's agent id lies in this range. It is derived from the assistant's name, so that it stays the same.
FIRST_ID = 1_000_000_000
ID_COUNT = 1_000_000_000
DEFAULT_TIMEOUT_S: Final = 60.0
# The tool ``who`` adds this note if the node has no peers.
NO_PEERS_NOTE: Final = "no other machine was found: run 'zmesh-node' on this machine to see how to join a mesh"
# A list in a result is cut to this many items.
MAX_LISTED: Final = 200
# The tool ``read`` adds this note if it returns messages a second time.
REPEATED_NOTE: Final = (
    "the messages in 'repeated' were already returned by your last 'read', but are repeated in case that result did "
    "not reach you. Ignore those whose numbers you have already seen. Pass 'seen' to get each message once"
)

_current_call: ContextVar[ToolRequest] = ContextVar("call")  # This holds the request of the running tool.


# This maps the name of each built-in tool to its description and its method.
TOOLS: Final[dict[str, tuple[str, ToolMethod]]] = {}


def tool(run: ToolMethod) -> ToolMethod:
    """Register a method of ``Assistant`` as a tool. The assistant sees its docstring and its parameters.

    The method normally returns a value, which the assistant gets as ``{"result": value}``. To choose the fields of that
    object itself, it returns ``_ToolFields``. To choose the whole MCP result, it returns a ``ToolResult``.
    """
    TOOLS[run.__name__] = " ".join((run.__doc__ or "").split()), run
    return run


class _ToolFields(msgspec.Struct):
    """The answer of a tool that has other fields besides ``result``."""

    fields: dict[str, object]


class Assistant:
    """One AI assistant in the mesh: its agent, its inbox, and its tools. Implements ``Toolbox``.

    Each method with ``@tool`` is a tool, whose name, parameters and docstring the model reads. An ``Assistant`` exists
    before the mesh is joined, so that it can list its tools at once. Calls of tools wait for ``register`` or
    ``set_join_error``.
    """

    def __init__(self, name: str, *, has_builtin_tools: bool = True) -> None:
        """Other agents find the assistant by the capability ``name``. Without built-in tools, it takes no messages."""
        self.has_builtin_tools = has_builtin_tools
        self._builtin_names = list(TOOLS) if has_builtin_tools else ["job"]
        self.inbox = AssistantInbox()
        self.task_runner = Tasks(IncidentLog(self._report_incident))
        self._name = name
        # This maps a tool's name to its function's name, where the two differed in the last list of tools.
        self._function_by_tool_name: dict[str, str] = {}
        # These patterns have already been logged as matching no function.
        self._unmatched_patterns: set[str] = set()
        self._registered: tuple[ClientRights, ClientSubscriptions] | None = None
        # ``register`` resolves this future, and ``set_join_error`` gives it an error, which each tool raises.
        # Either can follow the other. A future has only one outcome, so the later one replaces the future.
        self._agent_future: asyncio.Future[Agent] = asyncio.get_running_loop().create_future()

    # -- listing the tools ---------------------------------------------------------------------------------------------

    async def list_tools(self, functions: Sequence[str] = ()) -> Sequence[dict[str, object]]:
        """List the tools in the format of ``tools/list``. ``functions`` selects the function tools."""
        if not functions:
            return [tool_description(name, *TOOLS[name]) for name in TOOLS]

        await self.wait_until_registered()
        # If joining has failed, the built-in tools are still listed, and each of them reports the error when called.
        found = {} if self._agent_future.exception() else await self._fetch_function_tools(functions)
        if self.has_builtin_tools:
            # The function tools replace these two.
            builtin_names = [name for name in TOOLS if name not in ("describe", "call")]
        else:
            # Raise a failure to join here, because there is no tool that could report it.
            self._agent_future.result()
            starts_jobs = any(info.durable for info in found.values())
            builtin_names = ["job"] if starts_jobs else []
        builtin_tools = [tool_description(name, *TOOLS[name]) for name in builtin_names]
        return [*itertools.starmap(described_tool, found.items()), *builtin_tools]

    async def _fetch_function_tools(self, functions: Sequence[str]) -> dict[str, FunctionInfo]:
        self._rights.check_valid()
        available = await functions_for(self._rights)
        self._report_unmatched(functions, [info.name for info in available])
        found = as_tools(available, functions, self._builtin_names)
        self._function_by_tool_name = {name: info.name for name, info in found.items() if name != info.name}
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

    # -- running a tool ------------------------------------------------------------------------------------------------

    async def _look_up_function_tool(self, call: ToolRequest) -> dict[str, FunctionInfo]:
        """Look up the function that a call names. If it is not found directly, fetch all functions that are tools."""
        from zmesh.node.network import node_of  # 'zmesh --help' does not import the library

        name = self._function_by_tool_name.get(call.name, call.name)
        await node_of(self._rights.network).initial_sync.wait_for_reload(Capability(name))
        if name and self._rights.may("ask", name) and function_at(self._rights.network, Capability(name)):
            with contextlib.suppress(UnknownFunction):
                found = as_tools([await function_named(self._rights, name)], call.functions, self._builtin_names)
                if call.name in found:
                    return found
        return await self._fetch_function_tools(call.functions)

    async def run(self, call: ToolRequest) -> ToolResult:
        """Run a tool once the mesh is joined. Raises ``NetworkError``, ``RpcError``."""
        if call.name not in self._builtin_names:
            return await self._run_function(call)
        _, method = TOOLS[call.name]
        arguments = checked_arguments(call.name, method, call.arguments)
        async with self._authorized(call):
            result = await method(self, **arguments)
        if isinstance(result, ToolResult):
            return self._with_notices(result)

        shown: dict[str, object]
        if isinstance(result, _ToolFields):
            shown = result.fields
        elif isinstance(result, list) and len(result) > MAX_LISTED:
            shown = {"result": result[:MAX_LISTED], "not_listed": len(result) - MAX_LISTED}
        else:
            shown = {"result": result}
        shown |= self._notices()
        if method is Assistant.who and self._rights.network.is_alone:
            shown["note"] = NO_PEERS_NOTE
        return ToolResult([as_text(shown)])

    async def _run_function(self, call: ToolRequest) -> ToolResult:
        """Run a function tool: call the function or, if it is durable, start a job."""
        if not call.functions:
            raise self._unknown_tool(call.name, {})
        async with self._authorized(call):
            found = await self._look_up_function_tool(call)
            info = found.get(call.name)
            if info is not None:
                self._rights.check("ask", info.name)
                if info.durable:
                    return self._with_notices(await AssistantJobs(self._rights).start(info, call.arguments, call))
                result = await result_of(
                    self._rights, self._agent_future.result(), info, call.arguments, call, MAX_WAIT_S
                )
                content = structured(info, result)
                return self._with_notices(ToolResult([as_text(content)], content))
        raise self._unknown_tool(call.name, found)

    def _unknown_tool(self, name: str, function_tools: dict[str, FunctionInfo]) -> RpcError:
        names = list(function_tools)[:MAX_LISTED]
        if self.has_builtin_tools or any(info.durable for info in function_tools.values()):
            names += self._builtin_names
        known = ", ".join(names) or "none"
        return RpcError(INVALID_PARAMS, f"unknown tool {name!r:.80}; available: {known}")

    def _with_notices(self, result: ToolResult) -> ToolResult:
        """Append zmesh's own notices as a second text, so that the first has only the function's result."""
        notices = self._notices()
        return msgspec.structs.replace(result, texts=[*result.texts, as_text(notices)]) if notices else result

    async def serve_mcp_task(self, call: ToolRequest) -> dict[str, object]:
        """Serve a request such as ``tasks/get``. MCP calls a job a *task*. Raises ``NetworkError``, ``RpcError``."""
        async with self._authorized(call):
            return await AssistantJobs(self._rights).serve_mcp_task(call.name, call.message["params"])

    @contextlib.asynccontextmanager
    async def _authorized(self, call: ToolRequest) -> AsyncIterator[None]:
        """Wait until the mesh is joined, and run the block with the assistant's rights and in the call's trace."""
        if not self._agent_future.done():
            call.progress(0.0, "joining the mesh")
        await self.wait_until_registered()
        self._agent_future.result()
        _current_call.set(call)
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

    def _report_incident(self, incident: Incident) -> None:
        if self._registered is None:
            logging.getLogger("zmesh.mcp").error("%s", incident.reason)
        else:
            self._rights.network.report_incident(incident.kind, incident.reason, incident.source)

    # -- the assistant's agent -----------------------------------------------------------------------------------------

    async def register(self, network: AgentNetwork, rights: ClientRights | None = None) -> Agent:
        """Register the assistant's agent. Its id is derived from the node's name, and its token or its own name.

        ``rights`` are those of the token that the assistant has sent to a gateway. Without them, it has its own node.
        """
        rights = rights or ClientRights(network, Frontend.MCP)
        # A new token with a former token's name gets another id, and so none of the messages that wait for the old one.
        identity = rights.owner or self._name
        agent_id = FIRST_ID + zlib.crc32(f"{network.node_id}\n{identity}".encode()) % ID_COUNT
        capabilities = [self._name] if self.has_builtin_tools and rights.may(OFFER, self._name) else []
        metadata = {"kind": "assistant"}
        if rights.name:
            metadata["token"] = rights.name
        # Each unread direct message keeps a handler waiting in the inbox, which refuses messages when it is full. If
        # the node allows only a few handlers, the agent's mailbox fills first, so it must refuse them too.
        agent = await network.register_agent(
            agent_id, capabilities, self._handle_message, metadata, overflow=Overflow.FAIL
        )
        subscriptions = ClientSubscriptions(
            rights, agent, self.task_runner, lambda _: self.inbox.retain(self._subscriptions.may_receive)
        )
        self._registered = rights, subscriptions
        if capabilities:
            # Unlike ``may``, ``decide`` lets the dry run of a policy count this offer.
            rights.decide(OFFER, self._name)
        elif self.has_builtin_tools:
            subscriptions.offer_when_allowed(self._name)
        agent.on_missed(lambda missed: self.inbox.buffer.miss(missed.count))
        if self._agent_future.done():  # An earlier attempt has failed.
            self._agent_future = asyncio.get_running_loop().create_future()
        self._agent_future.set_result(agent)
        return agent

    def _handle_message(self, message: AgentMessage) -> Awaitable[AgentMessage | None] | None:
        if not self.has_builtin_tools:
            if message.to_agent is not None:
                raise HandledElsewhere("this assistant only calls functions, and reads no messages")
            return None
        if self._subscriptions.may_receive(message.group):
            return self.inbox.receive(message)
        if message.to_agent is not None:
            raise GroupPaused(message.group)
        return None

    def close(self) -> None:
        """Prepare the closing of the agent, which would wait for the handlers of unacknowledged messages."""
        self._subscriptions.close()
        self.inbox.buffer.close()

    async def wait_until_registered(self) -> None:
        """Wait until the assistant has joined the mesh, or ``set_join_error`` has reported an error."""
        await asyncio.wait((self._agent_future,))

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

    def set_join_error(self, error: Exception) -> None:
        """Report to the tools that the mesh, or one of its groups, could not be joined."""
        if self._agent_future.done():
            self._agent_future = asyncio.get_running_loop().create_future()
        self._agent_future.set_exception(error)
        self._agent_future.exception()  # This marks the error as seen, because there may be no tool that waits for it.

    @property
    def _network_and_agent(self) -> tuple[AgentNetwork, Agent]:
        return self._rights.network, self._agent_future.result()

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

    def _checked_destination(self, to: str) -> int | Capability:
        """The destination of a message. Raises ``Refused``, ``UsageError``."""
        found = destination(to)
        if isinstance(found, int):
            self._rights.check("send to", found)
            return found
        self._rights.check("ask", to)
        return capability_destination(self._rights.network, to)

    # -- the built-in tools, whose docstrings the model reads ----------------------------------------------------------

    @tool
    async def who(self) -> object:
        """List the agents of the mesh, what they can do, and where they are."""
        network, own_agent = self._network_and_agent
        await network.wait_for_news()
        nodes = {node.node_id: node for node in network.registry.nodes()}
        listed = []
        for agent in network.registry.agents():
            if nodes[agent.node_id].status is not NodeStatus.ACTIVE or is_hidden(self._rights, agent):
                continue
            fields: dict[str, object] = {"id": agent.agent_id, "can": list(agent.capabilities), "on": agent.node_id}
            fields |= describe_agent(agent)
            if agent.agent_id == own_agent.agent_id and agent.node_id == network.node_id:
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
            return await AssistantJobs(self._rights).start(info, given, _current_call.get())
        result = await result_of(self._rights, self._agent_future.result(), info, given, _current_call.get(), limit_s)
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
            return _ToolFields(
                await jobs.run_job_tool(job, min(wait_s, MAX_WAIT_S), answer, question_id, cancel=cancel)
            )
        if cancel or answer is not None:
            raise UsageError("specify the job to answer or cancel: without arguments, this tool lists your jobs")
        return await jobs.list_newest()

    @tool
    async def ask(self, to: str, text: str, timeout_s: float = DEFAULT_TIMEOUT_S) -> object:
        """Ask an agent, and wait for its answer."""
        _, own_agent = self._network_and_agent
        found = self._checked_destination(to)
        on_progress = progress_to(_current_call.get(), itertools.count(1))
        with suggesting_names(self._rights, found):
            answer = await own_agent.request(
                found,
                text.encode(),
                encoding=encoding_of(text.encode()),
                timeout_s=min(timeout_s, MAX_WAIT_S),
                on_progress=on_progress,
            )
        content = message_content(answer)
        return content.get("text", content.get("value", content))

    @tool
    async def send(self, to: str, text: str) -> object:
        """Send a message to an agent, without an answer. If you send to the id of an agent that is away, the message
        waits on your node. It arrives only when that agent and your node are in the mesh at the same time.
        """
        network, own_agent = self._network_and_agent
        target = self._checked_destination(to)
        await network.wait_for_news()
        if isinstance(target, Capability) and not network.registry.agents(capability=to):
            raise UnknownAgent(
                f"no agent currently has the capability {to!r}: 'who' lists those that are online. To reach an "
                "offline agent, send to its id"
            )
        with suggesting_names(self._rights, target):
            receipt = await own_agent.send(target, text.encode(), encoding=encoding_of(text.encode()), durable=True)
        queued = f"stored, and being delivered as {receipt.message_id}"
        if isinstance(target, Capability):
            return queued
        receiver = network.registry.agent(target)
        if receiver is not None and receiver.status in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE):
            return queued
        return self._offline_notice(target, receipt.message_id, is_known=receiver is not None)

    def _offline_notice(self, agent_id: int, message_id: str, *, is_known: bool) -> str:
        """Explain that a message waits for its receiver. If that agent is not even known, its id may be wrong."""
        node_id = self._rights.network.node_id
        sender = "the gateway's node" if self._rights.name else "your own 'zmesh mcp'"
        waits = (
            f"stored as {message_id} for the agent {agent_id}, which is offline. It waits on "
            f"{node_id}, and is delivered only when that agent and {sender} are running at the same time"
        )
        if is_known:
            return waits
        return (
            f"no agent with the id {agent_id} is currently known: it is offline, or the id is wrong ('who' lists "
            f"the ids). The message is {waits}. If the id is wrong, tell your user that 'zmesh dead-letters purge "
            f"--waiting --node {node_id} --to {agent_id}' deletes it while that node is stopped"
        )

    @tool
    async def read(self, wait_s: float = 0.0, seen: int | None = None) -> object:
        """Read your new messages. If one has 'answer_within_s', its sender waits for you to call 'answer'. Read again
        until there are none: the next message of another assistant comes only after you have read its last one.
        """
        new, repeated = await self.inbox.read(_current_call.get(), min(wait_s, MAX_WAIT_S), seen)
        fields: dict[str, object] = {"result": list(map(described_message, new))}
        if repeated:
            fields |= {"repeated": list(map(described_message, repeated)), "note": REPEATED_NOTE}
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

        network, own_agent = self._network_and_agent
        await prepare_publish(self._rights, group)
        receipt = await publish_payload(network, own_agent, group, text.encode(), encoding_of(text.encode()))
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
