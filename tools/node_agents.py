"""The agents that ``zmesh-node`` runs: its own echo agent, and those that ``--agent`` loads.

``load_application`` imports the user's modules before the mesh is joined, and turns what it finds into
``AgentDefinition`` objects and lifespans. ``node_lifecycle.py`` runs them.

A *spec* is one value of ``--agent``: ``MODULE`` or ``MODULE:OBJECT``. A *lifespan* is a module's startup and shutdown
code, and *hooks* are the ``start`` and ``stop`` methods of a served object.
"""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import sys
import traceback
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

import zmesh
from zmesh.base.config import nearest, user_path
from zmesh.base.model import ECHO, AgentMessage
from zmesh.base.signatures import declared_signature
from zmesh.errors import ConfigurationError

if TYPE_CHECKING:
    from zmesh import AgentNetwork, HealthCheck
    from zmesh.topics.handover import Handover

_log = logging.getLogger("zmesh.node")

Answer = bytes | None
Handler = Callable[[AgentMessage], "Answer | Awaitable[Answer]"]
Lifespan = Callable[["AgentNetwork"], AbstractAsyncContextManager[object]]
Middleware = Callable[..., Any]


class AgentDefinition(msgspec.Struct, frozen=True):
    """An agent to be registered. Without an ``agent_id``, its id is derived from ``name``."""

    name: str
    handler: Handler
    agent_id: int | None = None
    capabilities: tuple[str, ...] = ()
    metadata: Mapping[str, str] = {}
    health: HealthCheck | None = None
    # The start hook takes either the agent or no argument.
    start: Callable[..., Awaitable[None] | None] | None = None
    stop: Callable[[], Awaitable[None] | None] | None = None
    # Whether ``handler`` is a typed function.
    is_function: bool = False
    # Whether ``handler`` is a class with ``@zmesh.actor``.
    is_actor: bool = False
    # The middleware applies only to typed functions and actors.
    middleware: tuple[Middleware, ...] = ()
    # When a worker is reloaded, this moves a subscriber's events from the old process to the new one.
    handover: Handover | None = None


class Application(msgspec.Struct, frozen=True):
    """The user's code that one node runs."""

    definitions: tuple[AgentDefinition, ...] = ()
    lifespans: tuple[Lifespan, ...] = ()

    @property
    def has_jobs(self) -> bool:
        """Whether it has a durable function."""
        decorators = _decorators_if_loaded()
        if decorators is None:
            return False
        functions = (definition.handler for definition in self.definitions if definition.is_function)
        return any(
            options is not None and options.durable for options in map(decorators.function_options_of, functions)
        )

    @property
    def needs_store(self) -> bool:
        """Whether it has a durable function or an actor."""
        return self.has_jobs or any(definition.is_actor for definition in self.definitions)


class UserCodeFailed(ConfigurationError):
    """The user's code has raised an exception during startup. That exception is the cause of this one."""


def echo_definition(show: Callable[[AgentMessage], None]) -> AgentDefinition:
    """The node's own agent, which shows each message and answers a request with its payload."""

    def echo(message: AgentMessage) -> bytes:
        show(message)
        return message.payload

    return AgentDefinition(ECHO, echo, capabilities=(ECHO,))


def load_application(specs: Sequence[str]) -> Application:
    """Load all that ``--agent`` names. Raises ``ConfigurationError``.

    An object or a lifespan that is reached in several ways is started once. The middleware of each module applies to
    the functions of all modules.
    """
    # The decorator records each schedule globally. Start afresh, so that the warnings below concern only these imports.
    if decorators := _decorators_if_loaded():
        decorators.declared_schedules.clear()
    definitions: list[AgentDefinition] = []
    lifespans: dict[Lifespan, None] = {}
    middleware: dict[Middleware, None] = {}
    for spec in specs:
        for definition in load_definitions(spec):
            if definition.is_actor and any(other.handler is definition.handler for other in definitions):
                continue
            definitions.append(_without_repeated_hooks(definition, definitions))
        module_name, _, _ = _split_spec(spec)
        module = _import_module(module_name, spec)
        lifespans.update(dict.fromkeys(_lifespans_in(module)))
        _warn_of_undeclared_lifespan(module)
        middleware.update(dict.fromkeys(_middleware_in(module)))
    definitions = [replace(definition, middleware=tuple(middleware)) for definition in definitions]
    if _decorators_if_loaded():
        _warn_of_unserved_schedules(definitions)
    return Application(tuple(definitions), tuple(lifespans))


def _without_repeated_hooks(definition: AgentDefinition, earlier: Sequence[AgentDefinition]) -> AgentDefinition:
    """Remove the hooks if an earlier agent has the same, so that they run once even if several specs name an object."""
    if any((other.start, other.stop) == (definition.start, definition.stop) for other in earlier):
        return replace(definition, start=None, stop=None)
    return definition


def load_definitions(spec: str) -> list[AgentDefinition]:
    """Load ``MODULE`` or ``MODULE:OBJECT``. Raises ``ConfigurationError``, which says what to correct.

    A module provides its functions with ``@zmesh.function``. OBJECT is one of those, a function that takes a message,
    or an object or class with decorated methods or a method ``handle(message)``. Its optional attributes are listed in
    docs/reference/workers.md.
    """
    module_name, colon, object_name = _split_spec(spec)
    if not module_name or (colon and not object_name):
        raise ConfigurationError(f"--agent {spec!r} must be MODULE or MODULE:OBJECT, as in my_agents:summarize")
    module = _import_module(module_name, spec)
    if not object_name:
        return _definitions_of_module(module, spec)
    if not hasattr(module, object_name):
        own_names = [name for name, value in vars(module).items() if callable(value) and _is_defined_in(value, module)]
        advice = nearest(object_name, own_names) if own_names else ""
        raise ConfigurationError(f"--agent {spec}: the module has no {object_name!r}{advice}")
    target = getattr(module, object_name)
    if _is_actor(target):
        return [AgentDefinition(spec, target, is_actor=True)]
    if inspect.isclass(target):
        try:
            target = target()
        except (Exception, SystemExit) as error:
            message = f"--agent {spec}: {object_name}() raised {describe_error(error)}"
            raise UserCodeFailed(message) from error
    return _definitions_of_object(target, spec)


def _definitions_of_object(target: Any, spec: str) -> list[AgentDefinition]:
    """The agents for the OBJECT of ``MODULE:OBJECT``: one for each decorated function, and one for a handler."""
    health = _read_health_check(target, spec)
    if _is_decorated(target):
        definition = AgentDefinition(spec, target, _read_agent_id(target, spec), health=health, is_function=True)
        return [_with_hooks_of(_bound_instance(target), definition)]
    methods = [
        AgentDefinition(f"{spec}.{name}", method, health=health, is_function=True)
        for name, method in _decorated_methods(target)
    ]
    if not hasattr(target, "handle") and methods:
        first, *others = methods
    else:
        first = _handler_definition(target, spec, health)
        others = methods
    # Only the first agent gets the object's hooks, so that they run once.
    return [_with_hooks_of(_bound_instance(target) or target, first), *others]


def _handler_definition(target: Any, spec: str, health: HealthCheck | None) -> AgentDefinition:
    """The agent that passes raw messages to ``target.handle``, or to ``target`` itself if it has no such method."""
    handler = getattr(target, "handle", target)
    _check_handler(handler, spec)
    return AgentDefinition(
        spec,
        handler,
        agent_id=_read_agent_id(target, spec),
        capabilities=_read_capabilities(target, spec),
        metadata=_read_metadata(target, spec),
        health=health,
    )


def _bound_instance(function: object) -> object | None:
    """The object of a bound method; None for anything else."""
    while isinstance(function, partial):
        function = function.func
    if inspect.ismethod(function) and not inspect.isclass(function.__self__):
        return function.__self__
    return None


def _with_hooks_of(owner: object | None, definition: AgentDefinition) -> AgentDefinition:
    return replace(definition, start=_find_hook(owner, "start"), stop=_find_hook(owner, "stop"))


def _find_hook(owner: object | None, name: str) -> Any:
    """Return the object's ``start`` or ``stop`` method, or None if it has no such hook.

    A method of that name is not a hook if it is served as a function, or belongs to a thread or process class.
    """
    method = getattr(owner, name, None)
    if not callable(method) or _is_decorated(method):
        return None
    package = str(getattr(method, "__module__", "")).partition(".")[0]
    return None if package in ("threading", "multiprocessing") else method


def _definitions_of_module(module: ModuleType, spec: str) -> list[AgentDefinition]:
    """The agents for a ``MODULE`` that is given without an object."""
    found = _find_served(module)
    if not (found or _lifespans_in(module) or _middleware_in(module)):
        raise ConfigurationError(f"--agent {spec}: {_why_nothing_is_served(module, spec)}")

    definitions = []
    # Only the first method of each object gets its hooks. The objects may be unhashable, so their ids are kept.
    owners = set()
    for function, name in found.items():
        if _is_actor(function):
            definitions.append(AgentDefinition(f"{spec}:{name}", function, is_actor=True))
            continue
        owner = _bound_instance(function)
        health = inspect.getattr_static(owner, "health", None)
        health = health if isinstance(health, zmesh.HealthCheck) else None
        definition = AgentDefinition(f"{spec}:{name}", function, health=health, is_function=True)
        definitions.append(definition if id(owner) in owners else _with_hooks_of(owner, definition))
        owners.add(id(owner))
    return definitions


def _find_served(module: ModuleType) -> dict[Any, str]:
    """Find the decorated functions and actors, with their names, that a module defines or lists in ``__all__``.

    The decorated methods of instances of the module's own classes are included. Other imported functions are not
    served, because a module may import them only to call them.
    """
    found: dict[Any, str] = {}
    for name, value in list(vars(module).items()):
        is_served = _is_decorated(value) or _is_actor(value)
        if is_served and (_is_defined_in(value, module) or name in getattr(module, "__all__", ())):
            found.setdefault(value, name)
        elif _is_instance_of_own_class(value, module) and not _is_actor(type(value)):
            for method_name, method in _decorated_methods(value):
                found.setdefault(method, f"{name}.{method_name}")
    return found


def _is_instance_of_own_class(value: object, module: ModuleType) -> bool:
    return not inspect.isclass(value) and _is_defined_in(type(value), module)


def _why_nothing_is_served(module: ModuleType, spec: str) -> str:
    for name, value in vars(module).items():
        is_own_class = inspect.isclass(value) and _is_defined_in(value, module)
        if is_own_class and any(
            _is_decorated(inspect.getattr_static(value, attribute, None)) for attribute in dir(value)
        ):
            return (
                f"the class {name} has @zmesh.function methods, but the module creates no instance of it. Add "
                f"'{name.lower()} = {name}()' to the module, or use --agent {spec}:{name}"
            )
    return (
        "the module defines no function with @zmesh.function. Add the decorator, or name a class or a message "
        f"handler: --agent {spec}:NAME"
    )


# -- recognizing decorated objects -------------------------------------------------------------------------------------


def _decorators_if_loaded() -> Any:
    """The module of ``@zmesh.function``, or None if no code has loaded it, and so nothing can be decorated."""
    return sys.modules.get("zmesh.functions.decorator")


def _lifespans_in(module: ModuleType) -> list[Lifespan]:
    """The lifespans that a module defines or imports, in the order of their appearance."""
    decorators = _decorators_if_loaded()
    return [value for value in vars(module).values() if decorators and decorators.is_lifespan(value)]


def _middleware_in(module: ModuleType) -> list[Middleware]:
    """The middleware that a module defines or imports, in the order of appearance."""
    library = sys.modules.get("zmesh.functions.middleware")
    return [value for value in vars(module).values() if library and library.is_middleware(value)]


def _warn_of_undeclared_lifespan(module: ModuleType) -> None:
    """Warn of a function ``lifespan(network)`` without the decorator. FastAPI's has another parameter name."""
    function = vars(module).get("lifespan")
    if type(function) is not FunctionType or function in _lifespans_in(module):
        return
    if list(declared_signature(function).parameters) == ["network"]:
        _log.warning("%s.lifespan() is not run: decorate it with @zmesh.lifespan", module.__name__)


def _warn_of_unserved_schedules(definitions: Sequence[AgentDefinition]) -> None:
    """Warn of schedules that will not run here. That is no error: a module may import a function to spawn it."""
    from zmesh.functions.decorator import declared_schedules, function_options_of

    served = {id(function_options_of(definition.handler)) for definition in definitions if definition.is_function}
    declared = declared_schedules.copy()
    served_names = {(module, name) for (module, name, _), options in declared.items() if id(options) in served}
    for (module, name, schedule), options in declared.items():
        if id(options) in served:
            continue
        if (module, name) in served_names:
            reason = "will never run, because a function has only one schedule: define a function for each"
        else:
            # A nested function or a lambda has "<" in its qualified name, and ``--agent`` cannot name it.
            remedy = f"assign it to a name in {module}" if "<" in name else f"add --agent {module}:{name.split('.')[0]}"
            reason = f"will never run unless it is served elsewhere, because --agent does not serve it: {remedy}"
        _log.warning("the schedule %r of %s.%s %s", schedule, module, name, reason)


def _is_decorated(value: object) -> bool:
    """Whether the value is decorated with ``@zmesh.function`` or ``@zmesh.subscriber``."""
    # The import is deferred, so that 'zmesh-node --help' does not load the library.
    from zmesh.topics.decorator import subscriber_options_of

    return (
        bool(_decorators_if_loaded() and _decorators_if_loaded().is_decorated(value))
        or subscriber_options_of(value) is not None
    )


def _is_actor(value: object) -> bool:
    return bool(_decorators_if_loaded() and _decorators_if_loaded().actor_options_of(value))


def _decorated_methods(target: object) -> list[tuple[str, Any]]:
    """The methods with ``@zmesh.function``, found without evaluating any property of the object."""
    found = ((name, inspect.getattr_static(target, name, None)) for name in dir(type(target)))
    return [(name, getattr(target, name)) for name, value in found if _is_decorated(value)]


def _is_defined_in(value: Any, module: ModuleType) -> bool:
    """Whether the value is defined in the module or in one of its submodules."""
    while isinstance(value, partial):
        value = value.func
    return f"{getattr(value, '__module__', '')}.".startswith(f"{module.__name__}.")


# -- importing ---------------------------------------------------------------------------------------------------------


def _split_spec(spec: str) -> tuple[str, str, str]:
    """Partition ``MODULE:OBJECT`` at its colon. The colon of an absolute Windows path belongs to the module."""
    drive = Path(spec).drive if Path(spec).is_absolute() else ""
    module_name, colon, object_name = spec[len(drive) :].partition(":")
    return drive + module_name, colon, object_name


def _import_module(name: str, spec: str) -> ModuleType:
    """Import a module by its name, or by the path of its file."""
    # An installed script has its own directory on the import path, so the user's has to be added.
    directory = Path.cwd()
    file = None
    if name.endswith(".py") or os.path.dirname(name):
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
        raise UserCodeFailed(f"--agent {spec}: {missing} in {directory} or among the installed packages") from error
    except (Exception, SystemExit) as error:
        user_frames = [
            frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename.startswith(str(directory))
        ]
        where = f" ({user_frames[-1].filename}, line {user_frames[-1].lineno})" if user_frames else ""
        raise UserCodeFailed(f"--agent {spec}: importing {name} raised {describe_error(error)}{where}") from error

    # Python returns another module if one with the same name is already imported, or comes first on the path.
    wanted = file or directory / f"{name}.py"
    if wanted.is_file() and Path(getattr(module, "__file__", None) or "").resolve() != wanted.resolve():
        raise ConfigurationError(f"--agent {spec}: another module named {name!r} shadows {wanted}: rename the file")
    return module


# -- validating a handler and its attributes ---------------------------------------------------------------------------


def _check_handler(handler: Any, spec: str) -> None:
    if not callable(handler):
        raise ConfigurationError(f"--agent {spec}: expected a function, or an object with a handle(message) method")
    try:
        signature = declared_signature(handler)
    except ValueError:
        # Functions written in C may have no signature.
        return
    try:
        # Check this now, because a handler that does not accept one message would fail on every one.
        signature.bind(object())
    except TypeError:
        raise ConfigurationError(
            f"--agent {spec}: a message handler takes one argument, but the signature is {signature}. "
            "To serve a typed function, decorate it with @zmesh.function"
        ) from None


def _read_agent_id(target: object, spec: str) -> int | None:
    agent_id = getattr(target, "agent_id", None)
    if agent_id is None:
        return None
    if not isinstance(agent_id, int) or isinstance(agent_id, bool) or not 0 <= agent_id < 1 << 64:
        raise ConfigurationError(f"--agent {spec}: agent_id must be an integer from 0 to 2**64 - 1")
    return agent_id


def _read_capabilities(target: object, spec: str) -> tuple[str, ...]:
    own_name = (target.__name__,) if inspect.isroutine(target) else ()
    capabilities: object = getattr(target, "capabilities", own_name)
    if isinstance(capabilities, Collection) and not isinstance(capabilities, str):
        words = [word for word in capabilities if isinstance(word, str) and word]
        if len(words) == len(capabilities):
            return tuple(words)
    raise ConfigurationError(f"--agent {spec}: capabilities must be a list of non-empty strings")


def _read_metadata(target: object, spec: str) -> Mapping[str, str]:
    metadata = getattr(target, "metadata", {})
    if isinstance(metadata, Mapping) and all(isinstance(part, str) for item in metadata.items() for part in item):
        return metadata
    raise ConfigurationError(f"--agent {spec}: metadata must map strings to strings")


def _read_health_check(target: object, spec: str) -> HealthCheck | None:
    health = getattr(target, "health", None)
    if health is not None and not isinstance(health, zmesh.HealthCheck):
        raise ConfigurationError(f"--agent {spec}: health must be a zmesh.HealthCheck")
    return health


def describe_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
