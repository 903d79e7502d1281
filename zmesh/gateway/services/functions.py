"""Typed functions for outsiders, as all doors share them: which ones a caller sees, and calls in JSON.

The arguments go to the function as they came, and it checks them itself. ``zmesh mcp`` imports this module before the
library is loaded.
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
from zmesh.errors import HandlerFailed, InvalidArguments, NetworkError, UnknownAgent, UnknownFunction
from zmesh.gateway.services.authorization import ClientRights, with_changes

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork, FunctionInfo, Progress, RegistryEvent, RequestOptions

MARK: Final = "function"  # the key in the metadata of an agent that serves one
ASK: Final = "ask"
ALL_KNOWN: Final = "; capabilities known: "  # in the registry's error
ALONE: Final = " (no other node of the mesh has been found)"
NO_WAY: Final = " (connections to a node work in only one direction: 'zmesh doctor' on the gateway's machine says why)"
MOST_PROGRESS: Final = 100  # reports that wait for a slow reader; then the oldest are dropped
MOST_NAMED: Final = 10  # functions in the text of an error


# -- what a caller sees ------------------------------------------------------------------------------------------------


def is_hidden(rights: ClientRights, agent: AgentNode | None) -> bool:
    """Whether lists leave an agent out, because it is a function that the caller may not ask."""
    name = _served_by(agent)
    return name is not None and not rights.may(ASK, name)


async def visible_events(rights: ClientRights) -> AsyncGenerator[RegistryEvent]:
    """``registry.watch()`` without hidden agents. When rights change, those concerned are added or removed."""
    registry = rights.network.registry
    kinds = zmesh.RegistryEventKind
    shown: set[tuple[str, int]] = set()  # by node and id
    async with contextlib.aclosing(with_changes(rights, registry.watch())) as events:
        async for event in events:
            if event is not None and event.agent is None:
                yield event
                continue
            for each in _functions_added(rights.network) if event is None else [event]:
                key = each.node.node_id, cast("AgentNode", each.agent).agent_id
                if each.kind is kinds.AGENT_REMOVED or is_hidden(rights, each.agent):
                    if key in shown:
                        shown.remove(key)
                        yield msgspec.structs.replace(each, kind=kinds.AGENT_REMOVED)
                elif key not in shown:
                    shown.add(key)
                    yield msgspec.structs.replace(each, kind=kinds.AGENT_ADDED)
                elif event is not None:
                    yield each


def _functions_added(network: AgentNetwork) -> list[RegistryEvent]:
    nodes = {node.node_id: node for node in network.registry.nodes()}
    served = [agent for agent in network.registry.agents() if _served_by(agent) is not None]
    added = zmesh.RegistryEventKind.AGENT_ADDED
    return [zmesh.RegistryEvent(kind=added, node=nodes[agent.node_id], agent=agent) for agent in served]


def about(agent: AgentNode) -> dict[str, object]:
    """An agent's metadata for an assistant. It stands apart, because it could have keys such as ``id``."""
    own = {key: value for key, value in agent.metadata.items() if key != MARK or _served_by(agent) is None}
    told: dict[str, object] = {"is_function": True} if _served_by(agent) else {}
    return told | ({"says_of_itself": own} if own else {})


def _served_by(agent: AgentNode | None) -> str | None:
    return agent.capabilities[0] if agent is not None and MARK in agent.metadata and agent.capabilities else None


def function_at(network: AgentNetwork, to: int | Capability) -> str | None:
    """The name of the function that a destination stands for; None for a handler of bytes."""
    if isinstance(to, int):
        return _served_by(network.registry.agent(to))
    try:
        first, _, _ = network.registry.capable(to.name)[0]  # ``agents`` would look at all agents, for each request
    except UnknownAgent:
        return None
    return to.name if _served_by(network.registry.agent(first)) == to.name else None


def chosen(network: AgentNetwork, name: str, choice: Choice | None = None, key: str = "") -> Capability:
    """A capability as a destination. Unless the caller has made a choice, a function's call goes to whoever is free."""
    if choice is None:
        choice = Choice.ROUND_ROBIN if function_at(network, Capability(name)) is None else Choice.LEAST_OUTSTANDING
    return Capability(name, choice, key)


async def functions_for(rights: ClientRights) -> list[FunctionInfo]:
    """The functions that the caller may ask."""
    return [info for info in await rights.network.functions() if rights.may(ASK, info.name) and _is_sound(info)]


def _is_sound(info: FunctionInfo) -> bool:
    """Any agent can say that it is a function. A client would reject a whole list for one wrong description."""
    parameters = info.arguments.get("properties", {})
    required = info.arguments.get("required", [])
    if not (isinstance(parameters, dict) and isinstance(required, list)):
        return False
    return all(isinstance(each, dict) for each in parameters.values()) and all(type(each) is str for each in required)


async def function_named(rights: ClientRights, name: str) -> FunctionInfo:
    """The description of a function. Raises ``Refused``, ``UnknownFunction``."""
    rights.check(ASK, name)
    for info in filter(_is_sound, await rights.network.functions(name)):
        return info
    if function_at(rights.network, Capability(name)) is not None:
        raise UnknownFunction(
            f"no worker of {name!r} has described it: none answers, or {rights.network.node_id} may not ask it"
        )
    raise unknown_function(rights, name)


def unknown_function(rights: ClientRights, name: str) -> UnknownFunction:
    """The error for a name that nobody serves, with the nearest ones that the caller may ask."""
    advice = _advice(rights, name, _served(rights)) + _no_way(rights)
    return UnknownFunction(f"no node serves the function {name!r:.200}{advice}")


def _no_way(rights: ClientRights) -> str:
    """The problem's own text has names and addresses that the caller may not see."""
    kinds = {problem.kind for problem in rights.network.problems()}
    return NO_WAY if kinds & {"not_dialled", "one_sided"} else ""


@contextlib.contextmanager
def with_nearest(rights: ClientRights, to: int | Capability) -> Iterator[None]:
    """Around whatever sends for a caller: see ``explained``."""
    try:
        yield
    except UnknownAgent as error:
        raise error if isinstance(to, int) else explained(rights, to.name, error) from None


def explained(rights: ClientRights, capability: str, error: NetworkError) -> NetworkError:
    """The error for a capability. If nobody has it, the node's own text lists names that the caller may not see."""
    if type(error) is not UnknownAgent or not rights.network.is_joined:
        return error
    there = [agent for agent in rights.network.registry.agents() if agent.status is not NodeStatus.DISCONNECTED]
    known = {name for agent in there for name in agent.capabilities}
    if capability in known and ALL_KNOWN not in str(error):  # it says why its agents get no work
        return error
    why = _no_way(rights) or (ALONE if rights.network.registry.has_met_nobody else "")
    return UnknownAgent(
        f"no active agent has the capability {capability!r:.200}{_advice(rights, capability, known)}{why}"
    )


def _served(rights: ClientRights) -> set[str]:
    return {name for name in map(_served_by, rights.network.registry.agents()) if name is not None}


def _advice(rights: ClientRights, name: str, names: Collection[str]) -> str:
    """The nearest of the names that the caller may ask, or else the first ones."""
    import difflib  # only errors need it

    known = {each.casefold(): each for each in sorted(names) if each != name and rights.may(ASK, each)}
    if close := difflib.get_close_matches(name[:200].casefold(), known, n=3):
        return f"; did you mean {' or '.join(repr(known[each]) for each in close)}?"
    more = f", and {len(known) - MOST_NAMED} more" if len(known) > MOST_NAMED else ""
    return f"; you can ask {', '.join(map(repr, list(known.values())[:MOST_NAMED]))}{more}" if known else ""


# -- errors ------------------------------------------------------------------------------------------------------------


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """An error. Every response with a status from 400 on has one.

    ``error`` is always zmesh's own word. What a function has raised is in ``error_type``.
    """

    error: str  # such as UnknownAgent; ExpectedError for one that the function lists in ``raises``
    text: str  # a sentence
    path: str | None = None  # of a wrong argument, such as order.items[2].count
    error_type: str | None = None  # the class of the exception that a function or a handler has raised


def problem_of(error: NetworkError) -> Problem:
    """An error as outsiders get it."""
    if isinstance(error, InvalidArguments):
        return Problem("InvalidArguments", str(error), path=error.path)
    if not isinstance(error, HandlerFailed):
        return Problem(type(error).__name__, str(error))
    if error.is_expected:
        return Problem("ExpectedError", f"{error.error_type}: {error.error_text}", error_type=error.error_type)
    return Problem("HandlerFailed", str(error), error_type=error.error_type)


# -- calls -------------------------------------------------------------------------------------------------------------

Values = AsyncGenerator[msgspec.Raw]


async def values_of(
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
                yield in_one_line(item)
        return
    options: RequestOptions = {"idempotent": idempotent}
    if on_progress is not None:
        options["on_progress"] = on_progress
    if idle_timeout_s is not None:
        options["idle_timeout_s"] = idle_timeout_s
    yield in_one_line((await agent.request(to, arguments, timeout_s=timeout_s, **options)).payload)


def in_one_line(payload: bytes) -> msgspec.Raw:
    """Any agent can say that it is a function. Its bytes must not become fields or lines of the gateway's answer."""
    try:
        return msgspec.Raw(msgspec.json.format(payload.decode(), indent=-1))
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HandlerFailed("ValueError", f"its answer is not JSON: {error}") from None


async def with_progress(
    call: Callable[[Callable[[Progress], None]], Values],
) -> AsyncGenerator[msgspec.Raw | Progress]:
    """The values of a call, and between them the reports of its progress."""
    heard: deque[Progress] = deque(maxlen=MOST_PROGRESS)
    news = asyncio.Event()

    def hear(progress: Progress) -> None:
        heard.append(progress)
        news.set()

    async with contextlib.aclosing(call(hear)) as values:
        while True:
            following = asyncio.ensure_future(anext(values, None))
            following.add_done_callback(lambda _: news.set())
            try:
                while heard or not following.done():
                    if heard:
                        yield heard.popleft()
                    else:
                        await news.wait()
                        news.clear()
            except BaseException:
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)
                raise
            if (value := following.result()) is None:
                return
            yield value
