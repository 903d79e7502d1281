"""Typed functions for the clients of all frontends: which ones a client sees, calls in JSON, and their errors.

Arguments are passed on unchanged, because the function validates them itself. A client must not learn the names of
functions that it may not call, so lists and the suggestions in errors are filtered here. ``zmesh mcp`` imports this
module at startup, so the node's own modules are imported only when they are needed.

``ask`` is the policy's name for the right to call a function.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from typing import TYPE_CHECKING, Final, cast

import msgspec

import zmesh
from zmesh.base.model import AgentNode, Capability, Choice, NodeStatus
from zmesh.base.process.tracebacks import remote_traceback
from zmesh.errors import (
    HandlerFailed,
    InvalidArguments,
    NetworkError,
    RequestTimeout,
    StoreFull,
    UnknownAgent,
    UnknownFunction,
)
from zmesh.frontend.authorization import ClientRights, with_rights_changes
from zmesh.frontend.errors import api_name_of

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork, FunctionInfo, Progress, RegistryEvent, RequestOptions

# An agent that serves a function has this key in its metadata.
FUNCTION_KEY: Final = "function"
ASK: Final = "ask"
ALONE_HINT: Final = " (no other node of the mesh has been found)"
ONE_WAY_HINT: Final = (
    " (connections to a node work in only one direction: 'zmesh doctor' on the gateway's machine says why)"
)
# This many progress reports wait for a slow reader. Beyond that, the oldest are dropped.
MAX_PROGRESS_REPORTS: Final = 100
# An error message suggests at most this many functions.
MAX_NAMED: Final = 10


# -- what a caller sees ------------------------------------------------------------------------------------------------


def is_hidden(rights: ClientRights, agent: AgentNode | None) -> bool:
    """Whether lists leave an agent out, because it is a function that the caller may not ask."""
    name = _served_by(agent)
    return name is not None and not rights.may(ASK, name)


async def visible_events(rights: ClientRights) -> AsyncGenerator[RegistryEvent]:
    """Like ``registry.watch()``, but without the functions that the client may not call.

    When the client's rights change, the affected agents are reported as added or removed.
    """
    registry = rights.network.registry
    kinds = zmesh.RegistryEventKind
    # The client has been told of these agents. Each entry has a node and an agent id.
    shown: set[tuple[str, int]] = set()
    async with contextlib.aclosing(with_rights_changes(rights, registry.watch())) as events:
        async for event in events:
            if event is not None and event.agent is None:
                yield event
                continue
            # None means that the rights have changed, so every function must be checked again.
            candidates = _functions_added(rights.network) if event is None else [event]
            for change in candidates:
                key = change.node.node_id, cast("AgentNode", change.agent).agent_id
                if change.kind is kinds.AGENT_REMOVED or is_hidden(rights, change.agent):
                    if key in shown:
                        shown.remove(key)
                        yield msgspec.structs.replace(change, kind=kinds.AGENT_REMOVED)
                elif key not in shown:
                    shown.add(key)
                    yield msgspec.structs.replace(change, kind=kinds.AGENT_ADDED)
                elif event is not None:
                    # An agent that the client already knows has really changed.
                    yield change


def _functions_added(network: AgentNetwork) -> list[RegistryEvent]:
    """Return a synthetic ``AGENT_ADDED`` event for each agent that serves a function."""
    nodes = {node.node_id: node for node in network.registry.nodes()}
    served = [agent for agent in network.registry.agents() if _served_by(agent) is not None]
    added = zmesh.RegistryEventKind.AGENT_ADDED
    return [zmesh.RegistryEvent(kind=added, node=nodes[agent.node_id], agent=agent) for agent in served]


def describe_agent(agent: AgentNode) -> dict[str, object]:
    """An agent's metadata for an assistant. It is nested, because it could have keys such as ``id``."""
    own = {key: value for key, value in agent.metadata.items() if key != FUNCTION_KEY or _served_by(agent) is None}
    fields: dict[str, object] = {"is_function": True} if _served_by(agent) else {}
    if own:
        fields["says_of_itself"] = own
    return fields


def _served_by(agent: AgentNode | None) -> str | None:
    """Return the name of the function that an agent serves, or None."""
    if agent is None or FUNCTION_KEY not in agent.metadata or not agent.capabilities:
        return None
    return agent.capabilities[0]


def function_at(network: AgentNetwork, to: int | Capability) -> str | None:
    """The name of the function that a destination stands for; None for a handler of bytes."""
    if isinstance(to, int):
        return _served_by(network.registry.agent(to))
    try:
        # Use ``capable``, because ``agents`` would scan all agents for each request.
        agent_id, _, _ = network.registry.capable(to.name)[0]
    except UnknownAgent:
        return None
    return to.name if _served_by(network.registry.agent(agent_id)) == to.name else None


def capability_destination(network: AgentNetwork, name: str, choice: Choice | None = None, key: str = "") -> Capability:
    """A capability as a destination. By default, a function's call goes to its least busy worker."""
    if choice is None:
        is_function = network.registry.sole_version(name) or function_at(network, Capability(name))
        choice = Choice.LEAST_OUTSTANDING if is_function else Choice.ROUND_ROBIN
    return Capability(name, choice, key)


def has_single_result(network: AgentNetwork, to: int | Capability) -> bool:
    """Whether a destination is known, without any search, to be a function that does not stream."""
    if isinstance(to, int) or network.registry.sole_version(to.name) is None:
        return False
    from zmesh.node.network import functions_of  # ``zmesh mcp`` starts before the node is imported.

    info = functions_of(network).catalog.sole_description(to.name)
    return info is not None and not info.stream


async def functions_for(rights: ClientRights) -> list[FunctionInfo]:
    """The functions that the caller may ask."""
    return [info for info in await rights.network.functions() if rights.may(ASK, info.name) and _is_well_formed(info)]


def _is_well_formed(info: FunctionInfo) -> bool:
    """Check a description, which any agent can supply. A client would reject a whole list for one malformed entry."""
    parameters = info.arguments.get("properties", {})
    required = info.arguments.get("required", [])
    if not (isinstance(parameters, dict) and isinstance(required, list)):
        return False
    return all(isinstance(each, dict) for each in parameters.values()) and all(type(each) is str for each in required)


async def function_named(rights: ClientRights, name: str) -> FunctionInfo:
    """The description of a function. Raises ``Refused``, ``UnknownFunction``."""
    rights.check(ASK, name)
    for info in await rights.network.functions(name):
        if _is_well_formed(info):
            return info

    # There is no description. If the function has a worker, either this node may not call it, or the worker is silent.
    if function_at(rights.network, Capability(name)) is not None and not denial_of(rights.network, name):
        if not may_node_ask(rights.network, name):
            # This raises ``Refused`` with the policy's reason.
            rights.network.check_roles(None, zmesh.security.Act.ASK, name)
        raise UnknownFunction(f"cannot get the schema of {name!r}: no worker is responding")
    raise unknown_function(rights, name)


def may_node_ask(network: AgentNetwork, name: str) -> bool:
    """Whether the policy lets the gateway's node call a function. It may always call those that it serves itself."""
    acts = zmesh.security.Act
    # With None for the roles, the policy checks the node itself. The right to send to everyone includes calls.
    is_allowed = network.allows_roles(None, acts.ASK, name) or network.allows_roles(None, acts.SEND, "everyone")
    return is_allowed or any(agent.node_id == network.node_id for agent in network.registry.agents(name))


def unknown_function(rights: ClientRights, name: str) -> UnknownFunction:
    """The error for a name that nobody serves, with the nearest ones that the caller may ask."""
    advice = suggestions(rights, name, _served(rights)) + _one_way_hint(rights)
    return denial_of(rights.network, name) or UnknownFunction(f"no node serves the function {name!r:.200}{advice}")


def denial_of(network: AgentNetwork, name: str) -> UnknownFunction | None:
    """The error for a function that has no worker, if that is because the policy forbids a worker to serve it."""
    from zmesh.node.network import functions_of  # ``zmesh mcp`` starts before the node is imported.

    return functions_of(network).catalog.denied(name)


def _one_way_hint(rights: ClientRights) -> str:
    """A hint if connections work in only one direction. It omits names and addresses that the caller may not see."""
    kinds = {problem.kind for problem in rights.network.problems()}
    return ONE_WAY_HINT if kinds & {"not_dialled", "one_sided", "no_path"} else ""


@contextlib.contextmanager
def suggesting_names(rights: ClientRights, to: int | Capability, timeout_s: float | None = None) -> Iterator[None]:
    """Reword the block's errors for a client: suggest names for an unknown one, and name a function that timed out."""
    try:
        yield
    except RequestTimeout as error:
        name_function(rights.network, to, error, timeout_s)
        raise
    except UnknownAgent as error:
        if isinstance(to, int):
            raise error from None
        raise with_suggestions(rights, to.name, error) from None


def name_function(network: AgentNetwork, to: int | Capability, error: RequestTimeout, timeout_s: float | None) -> None:
    """If a call of a function has timed out, reword the error with ``describe_timeout``. It names no node."""
    name = function_at(network, to) if network.is_joined else None
    if name is not None:
        error.args = (describe_timeout(name, error, timeout_s),)


def describe_timeout(what: str, error: RequestTimeout, timeout_s: float | None) -> str:
    """Name the function and the caller's timeout, not the agent and the time that was left for it."""
    # An error without these details already has an explanation of its own.
    if error.waited_s is None or error.agent_id is None:
        return f"{what}: {error}"
    limit_s = timeout_s or error.waited_s
    # Round to milliseconds, unless that would show 0.
    return f"{what} timed out after {round(limit_s, 3) or limit_s:g} s"


def with_suggestions(rights: ClientRights, capability: str, error: NetworkError) -> NetworkError:
    """Rewrite the error for an unknown capability, so that it suggests only names that the caller may see."""
    if type(error) is not UnknownAgent or not rights.network.is_joined:
        return error
    present = [agent for agent in rights.network.registry.agents() if agent.status is not NodeStatus.DISCONNECTED]
    known = {name for agent in present for name in agent.capabilities}
    # The original error already says why the capability's agents get no work.
    if capability in known and error.case != "unknown_capability":
        return error
    if denial := denial_of(rights.network, capability):
        return UnknownAgent(str(denial))
    why = _one_way_hint(rights) or (ALONE_HINT if rights.network.registry.has_met_nobody else "")
    return UnknownAgent(
        f"no active agent has the capability {capability!r:.200}{suggestions(rights, capability, known)}{why}"
    )


def _served(rights: ClientRights) -> set[str]:
    return {name for name in map(_served_by, rights.network.registry.agents()) if name is not None}


def suggestions(rights: ClientRights, name: str, names: Collection[str]) -> str:
    """Return the end of an error message that suggests similar names, or else lists the first few names.

    Only names that the client may call are shown.
    """
    # The import is deferred, because only errors need it.
    import difflib

    known = {each.casefold(): each for each in sorted(names) if each != name and rights.may(ASK, each)}
    if close := difflib.get_close_matches(name[:200].casefold(), known, n=3):
        return f"; did you mean {' or '.join(repr(known[each]) for each in close)}?"
    if not known:
        return ""
    first_names = list(known.values())[:MAX_NAMED]
    more = f", and {len(known) - MAX_NAMED} more" if len(known) > MAX_NAMED else ""
    return f"; you can call {', '.join(map(repr, first_names))}{more}"


# -- errors ------------------------------------------------------------------------------------------------------------


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error. Every response with a status from 400 on has one.

    ``error`` is always zmesh's own word. What a function has raised is in ``error_type``.
    """

    # The error has a name such as UnknownAgent. It is ExpectedError if the function lists it in ``raises``.
    error: str
    # The text explains the error to people.
    text: str
    # The path locates an invalid argument, as in order.items[2].count.
    path: str | None = None
    # This names the class of the exception that a function or a handler has raised, or is "StoreFull".
    error_type: str | None = None
    # Over HTTP, a token with ``administer`` gets the traceback of a function or handler that has failed.
    traceback: str | None = None


def problem_of(error: NetworkError, rights: ClientRights | None = None) -> Problem:
    """An error as clients get it. It has a traceback only if ``rights`` are those of an administrator."""
    if isinstance(error, InvalidArguments):
        return Problem("InvalidArguments", str(error), path=error.path)
    if isinstance(error, StoreFull):
        return Problem(api_name_of(error), str(error), error_type="StoreFull")
    if not isinstance(error, HandlerFailed):
        return Problem(api_name_of(error), str(error))
    if error.is_expected:
        return Problem("ExpectedError", f"{error.error_type}: {error.error_text}", error_type=error.error_type)
    traceback = None
    if rights is not None and rights.may("administer", "the mesh"):
        traceback = remote_traceback(error) or None
    return Problem("HandlerFailed", str(error), error_type=error.error_type, traceback=traceback)


# -- calls -------------------------------------------------------------------------------------------------------------

Values = AsyncGenerator[msgspec.Raw]


async def call_function(
    agent: Agent,
    to: int | Capability,
    info: FunctionInfo,
    arguments: bytes,
    on_progress: Callable[[Progress], None] | None = None,
    *,
    timeout_s: float | None,
    idle_timeout_s: float | None = None,
    idempotent: bool = False,
) -> Values:
    """Call a function with JSON. Yields its result, or each item of its stream, as JSON in one line."""
    if info.stream:
        async with agent.stream(
            to,
            arguments,
            timeout_s=timeout_s,
            idle_timeout_s=idle_timeout_s,
            idempotent=idempotent,
            on_progress=on_progress,
        ) as items:
            async for item in items:
                yield compact_json(item)
        return
    options: RequestOptions = {"idempotent": idempotent}
    if on_progress is not None:
        options["on_progress"] = on_progress
    if idle_timeout_s is not None:
        options["idle_timeout_s"] = idle_timeout_s
    yield compact_json((await agent.request(to, arguments, timeout_s=timeout_s, **options)).payload)


def compact_json(payload: bytes) -> msgspec.Raw:
    """Validate a function's JSON, and format it as one line. Raises ``HandlerFailed``.

    Any agent can claim to be a function, and its bytes must not inject fields or lines into the gateway's response.
    """
    try:
        return msgspec.Raw(msgspec.json.format(payload.decode(), indent=-1))
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HandlerFailed("ValueError", f"the reply is not valid JSON: {error}") from None


async def with_progress(
    call: Callable[[Callable[[Progress], None]], Values],
) -> AsyncGenerator[msgspec.Raw | Progress]:
    """The values of a call, and between them the reports of its progress."""
    reports: deque[Progress] = deque(maxlen=MAX_PROGRESS_REPORTS)
    wakeup = asyncio.Event()

    def on_progress(progress: Progress) -> None:
        reports.append(progress)
        wakeup.set()

    async with contextlib.aclosing(call(on_progress)) as values:
        while True:
            # Unsupervised: its result is read below.
            next_value = asyncio.ensure_future(anext(values, None))
            next_value.add_done_callback(lambda _: wakeup.set())
            try:
                while reports or not next_value.done():
                    if reports:
                        yield reports.popleft()
                    else:
                        await wakeup.wait()
                        wakeup.clear()
            except BaseException:
                next_value.cancel()
                await asyncio.gather(next_value, return_exceptions=True)
                raise
            value = next_value.result()
            if value is None:
                return
            yield value
