"""The agents that ``zmesh-node`` runs: its own echo agent, and those that ``--agent`` loads.

``load_definitions`` imports the user's module before the mesh is joined, and turns what it finds into
``AgentDefinition`` objects. ``registered`` and ``start_agent`` later make agents of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import inspect
import logging
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec

import zmesh
from zmesh.base.config import nearest, user_path
from zmesh.base.model import AgentMessage
from zmesh.base.process.tasks import is_cancelled
from zmesh.errors import ConfigurationError, UsageError
from zmesh.tools.framework.context import free_agent_id

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork, HealthCheck

_log = logging.getLogger("zmesh.node")

STOP_TIMEOUT_S = 10.0  # for the stop() of each agent
ECHO = "echo"  # the capability of each node's own agent

Answer = bytes | None
Handler = Callable[[AgentMessage], "Answer | Awaitable[Answer]"]


class AgentDefinition(msgspec.Struct, frozen=True):
    """An agent to be registered. Without an ``agent_id``, its id is derived from ``name``."""

    name: str
    handler: Handler
    agent_id: int | None = None
    capabilities: tuple[str, ...] = ()
    metadata: Mapping[str, str] = {}
    health: HealthCheck | None = None
    start: Callable[[Agent], Awaitable[None] | None] | None = None
    stop: Callable[[], Awaitable[None] | None] | None = None
    is_function: bool = False  # then ``handler`` is a typed function


def echo_definition(show: Callable[[AgentMessage], None]) -> AgentDefinition:
    """The node's own agent, which shows each message and answers a request with its payload."""

    def echo(message: AgentMessage) -> bytes:
        show(message)
        return message.payload

    return AgentDefinition(ECHO, echo, capabilities=(ECHO,))


@contextlib.asynccontextmanager
async def registered(network: AgentNetwork, definition: AgentDefinition) -> AsyncIterator[Agent]:
    """Register the agent, and call its ``stop`` at the end, also if its ``start`` has failed or was cancelled."""
    agent_id = free_agent_id(network, definition.name) if definition.agent_id is None else definition.agent_id
    try:
        if definition.is_function:
            agent = await network.serve(definition.handler, agent_id=agent_id, health=definition.health)
            if ECHO in agent.capabilities:
                await agent.close()
                raise UsageError(
                    f"each zmesh-node has its own agent {ECHO!r}, which would answer the calls of this function: "
                    "rename it, or write @zmesh.function(name=...)"
                )
        else:
            agent = await network.register_agent(
                agent_id, definition.capabilities, definition.handler, definition.metadata, health=definition.health
            )
    except UsageError as error:
        raise ConfigurationError(f"--agent {definition.name}: {error}") from error
    try:
        yield agent
    finally:
        stopping = asyncio.ensure_future(_stop(definition))
        try:
            await asyncio.wait((stopping,), timeout=STOP_TIMEOUT_S)
        finally:
            if stopping.cancel():
                _log.error(
                    "--agent %s: stop() has not ended within %g s, and is cancelled", definition.name, STOP_TIMEOUT_S
                )


async def start_agent(definition: AgentDefinition, agent: Agent) -> None:
    """Call the agent's ``start``, if it has one. Raises ``ConfigurationError``."""
    if definition.start is None:
        return
    try:
        started = definition.start(agent)
        if inspect.isawaitable(started):
            await started
    except (Exception, asyncio.CancelledError) as error:
        if isinstance(error, asyncio.CancelledError) and is_cancelled():
            raise
        raise ConfigurationError(f"--agent {definition.name}: start() raised {_describe_error(error)}") from error


async def _stop(definition: AgentDefinition) -> None:
    """Call the agent's ``stop``. A failure is only logged: other agents must still stop, and the node must leave."""
    if definition.stop is None:
        return
    try:
        stopped = definition.stop()
        if inspect.isawaitable(stopped):
            await stopped
    except (Exception, asyncio.CancelledError) as error:
        if isinstance(error, asyncio.CancelledError) and is_cancelled():
            raise
        _log.exception("--agent %s: stop() raised", definition.name)


def load_definitions(spec: str) -> list[AgentDefinition]:
    """Load ``MODULE`` or ``MODULE:OBJECT``. Raises ``ConfigurationError``, which says what to correct.

    A module provides its functions with ``@zmesh.function``. OBJECT is one of those, a function that takes a message,
    or an object or class with decorated methods or a method ``handle(message)``. The manual lists its optional
    attributes.
    """
    module_name, colon, object_name = spec.partition(":")
    if not module_name or (colon and not object_name):
        raise ConfigurationError(f"--agent {spec!r} must be MODULE or MODULE:OBJECT, as in my_agents:summarize")
    module = _imported(module_name, spec)
    if not object_name:
        return _functions_of_module(module, spec)
    if not hasattr(module, object_name):
        own = [name for name, value in vars(module).items() if callable(value) and _is_own(value, module)]
        advice = nearest(object_name, own) if own else ""
        raise ConfigurationError(f"--agent {spec}: the module has no {object_name!r}{advice}")
    target = getattr(module, object_name)
    if inspect.isclass(target):
        try:
            target = target()
        except Exception as error:
            message = f"--agent {spec}: calling it without arguments raised {_describe_error(error)}"
            raise ConfigurationError(message) from error
    return _definitions_of(target, spec)


def _definitions_of(target: Any, spec: str) -> list[AgentDefinition]:
    health = _health(target, spec)
    if _is_marked(target):
        return [AgentDefinition(spec, target, _agent_id(target, spec), health=health, is_function=True)]
    definitions = [
        AgentDefinition(f"{spec}.{name}", each, health=health, is_function=True)
        for name, each in _marked_methods(target)
    ]
    if hasattr(target, "handle") or not definitions:
        handler = getattr(target, "handle", target)
        _check_handler(handler, spec)
        described = _agent_id(target, spec), _capabilities(target, spec), _metadata(target, spec)
        definitions.insert(0, AgentDefinition(spec, handler, *described, health))
    start = getattr(target, "start", None)
    stop = getattr(target, "stop", None)
    start, stop = (None if _is_marked(each) else each for each in (start, stop))  # a robot may serve ``stop``
    return [msgspec.structs.replace(definitions[0], start=start, stop=stop), *definitions[1:]]


def _functions_of_module(module: ModuleType, spec: str) -> list[AgentDefinition]:
    """The decorated functions that a module defines or lists in ``__all__``. It imports others only to call them."""
    found: dict[Any, str] = {}
    for name, value in list(vars(module).items()):
        if _is_marked(value) and (_is_own(value, module) or name in getattr(module, "__all__", ())):
            found.setdefault(value, name)
        elif not inspect.isclass(value) and _is_own(type(value), module):
            for method_name, method in _marked_methods(value):
                found.setdefault(method, f"{name}.{method_name}")
    if not found:
        raise ConfigurationError(
            f"--agent {spec}: the module defines no function with @zmesh.function. Mark one, or name a class or a "
            f"handler of messages: --agent {spec}:NAME"
        )
    return [AgentDefinition(f"{spec}:{name}", each, is_function=True) for each, name in found.items()]


def _is_marked(value: object) -> bool:
    from zmesh.functions.decorator import is_decorated  # 'zmesh-node --help' does not import the library

    return is_decorated(value)


def _marked_methods(target: object) -> list[tuple[str, Any]]:
    """The methods with ``@zmesh.function``, found without evaluating any property of the object."""
    found = ((name, inspect.getattr_static(target, name, None)) for name in dir(type(target)))
    return [(name, getattr(target, name)) for name, value in found if _is_marked(value)]


def _is_own(value: Any, module: ModuleType) -> bool:
    """Whether it comes from the module or from one below it."""
    while isinstance(value, partial):
        value = value.func
    return f"{getattr(value, '__module__', '')}.".startswith(f"{module.__name__}.")


def _imported(name: str, spec: str) -> ModuleType:
    """Import a module by its name, or by the path of its file."""
    # an installed script has its own directory on the path, not the user's
    directory = Path.cwd()
    file = None
    if name.endswith(".py") or "/" in name:
        file = user_path(name).absolute()
        if not file.exists():
            raise ConfigurationError(f"--agent {spec}: there is no file {file}")
        directory = file.parent
        name = file.name.removesuffix(".py")
    if str(directory) not in sys.path:
        sys.path.insert(0, str(directory))
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = f"there is no module {error.name!r}"
        raise ConfigurationError(f"--agent {spec}: {missing} in {directory} or among the installed packages") from error
    except Exception as error:
        own = [each for each in traceback.extract_tb(error.__traceback__) if each.filename.startswith(str(directory))]
        where = f" ({own[-1].filename}, line {own[-1].lineno})" if own else ""
        raise ConfigurationError(f"--agent {spec}: importing {name} raised {_describe_error(error)}{where}") from error
    meant = file or directory / f"{name}.py"
    if meant.is_file() and Path(getattr(module, "__file__", None) or "").resolve() != meant.resolve():
        raise ConfigurationError(f"--agent {spec}: Python has another module with the name {name!r}: rename {meant}")
    return module


def _check_handler(handler: Any, spec: str) -> None:
    if not callable(handler):
        raise ConfigurationError(f"--agent {spec}: neither a function nor an object with a method handle(message)")
    try:
        signature = inspect.signature(handler)
    except ValueError:  # functions written in C may have no signature
        return
    try:
        signature.bind(object())  # a handler that does not accept one message would fail each time
    except TypeError:
        raise ConfigurationError(
            f"--agent {spec}: it must take one argument, the message, and its signature is {signature}; "
            "a typed function needs @zmesh.function"
        ) from None


def _agent_id(target: object, spec: str) -> int | None:
    agent_id = getattr(target, "agent_id", None)
    if agent_id is None:
        return None
    if not isinstance(agent_id, int) or isinstance(agent_id, bool) or not 0 <= agent_id < 1 << 64:
        raise ConfigurationError(f"--agent {spec}: agent_id must be a whole number from 0 to 2**64 - 1")
    return agent_id


def _capabilities(target: object, spec: str) -> tuple[str, ...]:
    own_name = (target.__name__,) if inspect.isroutine(target) else ()
    capabilities: object = getattr(target, "capabilities", own_name)
    if not isinstance(capabilities, Collection) or isinstance(capabilities, str):
        capabilities = (None,)
    words = [word for word in capabilities if isinstance(word, str) and word]
    if len(words) != len(capabilities):
        raise ConfigurationError(f"--agent {spec}: capabilities must be a list of non-empty strings")
    return tuple(words)


def _metadata(target: object, spec: str) -> Mapping[str, str]:
    metadata = getattr(target, "metadata", {})
    if not isinstance(metadata, Mapping) or not all(
        isinstance(part, str) for item in metadata.items() for part in item
    ):
        raise ConfigurationError(f"--agent {spec}: metadata must map strings to strings")
    return metadata


def _health(target: object, spec: str) -> HealthCheck | None:
    health = getattr(target, "health", None)
    if health is not None and not isinstance(health, zmesh.HealthCheck):
        raise ConfigurationError(f"--agent {spec}: health must be a zmesh.HealthCheck")
    return health


def _describe_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
