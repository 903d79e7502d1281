"""What a caller knows of a function, and the options of its calls.

Clients that use a node in another process import this module, so it must stay free of asyncio and of the node's
components.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from types import MethodType
from typing import Any, Final, NamedTuple, ParamSpec, Protocol, TypedDict, TypeVar, overload
from weakref import WeakKeyDictionary

import msgspec

from zmesh.base.model import Capability, Choice, MessagePriority
from zmesh.base.public import exported_from
from zmesh.errors import HandlerFailed, InvalidArguments, UsageError
from zmesh.functions.decorator import FunctionOptions, function_options_of, is_unbound
from zmesh.functions.jobs.options import JOB_ONLY_OPTIONS, checked_job_options
from zmesh.functions.signatures import ContextParameter, FunctionInfo, Signature, pack_named
from zmesh.messaging.protocol.progress import OnProgress
from zmesh.messaging.validation import (
    check_ahead,
    check_destination,
    check_hedge,
    check_progress,
    check_seconds,
    check_wait_for_ready,
)
from zmesh.serialization.encoding import UNREADABLE, read_untyped, write
from zmesh.serialization.sending import has_instances, ignores_unknown_keys, with_likely_names, write_with_class_names
from zmesh.serialization.wire import NAMES_CLASSES

Target = Callable[..., Any] | FunctionInfo | str
# By default, ``map`` has at most this many calls that are open, or whose results are not read yet.
MAP_AHEAD: Final = 64
# This caches each function's signatures, by whether it is a bound method, and by the name under which it is served.
_SIGNATURES: Final = WeakKeyDictionary[Callable[..., Any], dict[tuple[bool, str | None], Signature]]()
P = ParamSpec("P")
R_co = TypeVar("R_co", covariant=True)
# In the overloads of ``remote``, this stands for ``Context``, which belongs to a higher layer and cannot be imported.
ContextT = TypeVar("ContextT", bound=ContextParameter)


@exported_from("zmesh")
class CallOptions(TypedDict, total=False):
    """The keyword arguments of ``AgentNetwork.remote``. They apply to every call or job of the returned proxy.

    ``delay_s``, ``start_at`` and ``time_limit_s`` are for jobs, and ``priority`` is for both jobs and calls. The
    options for calls are ``node``, ``to``, ``timeout_s``, ``idle_timeout_s``, ``idempotent``, ``hedge_after_s``,
    ``on_progress``, ``ahead``, ``resume`` and ``wait_for_ready``.
    """

    node: str | None
    """The name of the node or machine that runs the calls. They never move to another machine."""

    to: int | Capability | None
    """The agent to call, or how to choose one: ``Capability("chat", Choice.STICKY, key=user)``."""

    timeout_s: float | None
    """The limit of a call, or of a whole stream. For a call the default is ``NetworkConfig.request_timeout_s``."""

    idle_timeout_s: float | None
    """Fail after this long without progress. Without ``timeout_s`` a call may then last as long as it needs."""

    priority: MessagePriority
    """Calls and jobs with a higher priority go first wherever they wait."""

    idempotent: bool
    """The function may run twice: another worker gets the call if its own is lost, and a job does not record it."""

    hedge_after_s: float | None
    """Call a second worker too if the first has not answered after this many seconds. Only with ``idempotent``."""

    on_progress: OnProgress | None
    """Called with a ``zmesh.Progress`` for each ``Context.progress`` of the function."""

    ahead: int
    """How far ``map`` may be ahead of its reader (64 calls), or a stream (1,024 items)."""

    resume: bool
    """Continue a stream on another worker if its own is lost. The function must be ``zmesh.resumable``."""

    wait_for_ready: bool
    """Wait within the timeout until a worker is reachable, such as one that restarts or loads a model."""

    delay_s: float | None
    """Start a job no earlier than this many seconds after it was spawned."""

    start_at: datetime | None
    """Start a job no earlier than this time, which must have a time zone."""

    time_limit_s: float | None
    """Fail an attempt of a job after this many seconds. It replaces the function's own ``time_limit_s``."""


class Callee(NamedTuple):
    """A function as its caller sees it: enough to encode arguments and decode results. Any thread may use it.

    How much is known depends on what the user has passed to ``remote``:

        the argument                  is kept as     calls are encoded as
        the function itself           ``signature``  MessagePack, by the function's annotations
        its description from a list   ``info``       JSON
        only its name                 ``name``       MessagePack, without types
    """

    name: str
    # The signature is None if the function is known by its name alone.
    signature: Signature | None = None
    # The options with which ``@zmesh.function`` has marked the function, such as ``raises`` and ``durable``.
    marks: FunctionOptions = FunctionOptions()
    is_stream: bool = False
    # Decodes a result, or an item of a stream.
    read: Callable[[bytes], Any] = read_untyped
    key: str | None = None  # Each call of an actor's method gets this as its argument ``key``.
    info: FunctionInfo | None = None  # A function that is given by its description takes and returns JSON values.

    @classmethod
    def of(cls, target: Target, key: str | None = None) -> Callee:
        """Describe the argument of ``remote``: a name, a description or a function. Raises ``UsageError``."""
        if not isinstance(key, str | None):
            raise UsageError(f"key={key!r:.100} must be a string")
        if isinstance(target, str) and target:
            return cls(str(target), key=key)
        if isinstance(target, FunctionInfo):
            return cls(target.name, read=partial(_read_json, target), key=key, info=target)
        if not callable(target) or isinstance(target, type):
            hint = f": pass one of its methods, as in {target.__name__}.METHOD" if isinstance(target, type) else ""
            raise UsageError(f"remote() takes a function or its name, not {target!r:.100}{hint}")
        marks = function_options_of(target) or FunctionOptions()
        signature = _signature_of(target, marks.name)
        if key is not None and not marks.actor:
            raise UsageError(
                f"{signature.name} is not a method of an actor, so remote() takes no key= for it. An actor needs "
                "@zmesh.actor on its class, and @zmesh.function on each method"
            )
        return cls(signature.name, signature, marks, signature.is_stream, signature.read_result, key)

    @property
    def read_job_result(self) -> Callable[[bytes], Any]:
        """The decoder of a job's result, which is stored as MessagePack whatever the encoding of its arguments."""
        return self.read if self.info is None else read_untyped

    def may_need_class_names(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Whether ``pack`` needs the function's description, to decide if objects must be tagged with their class."""
        return self.signature is None and has_instances([*args, *kwargs.values()])

    def pack(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], names: Sequence[str], fetched: FunctionInfo | None = None
    ) -> bytes:
        """Encode the arguments of a call. Raises ``InvalidArguments``.

        Without the function's code, the caller must get two things from a worker first: the ``names`` of the
        parameters, if there are positional arguments, and the ``fetched`` description, if ``may_need_class_names``.
        """
        try:
            if self.key is not None:
                if "key" in kwargs:
                    raise InvalidArguments.at(self.name, "key", "given twice, to remote() and in the call")
                kwargs = {**kwargs, "key": self.key}
            if self.signature is not None:
                return self.signature.pack_arguments(args, kwargs)

            # The caller does not have the function's code, so the parameters' names come from a worker.
            named = dict(zip(names, args, strict=False), **kwargs)
            if len(named) < len(args) + len(kwargs):
                got = ", ".join([f"{len(args)} positional", *kwargs])
                raise InvalidArguments(
                    f"{self.name}: expected exactly one value for each of the parameters ({', '.join(names)}), but "
                    f"got {got}"
                )
            if self.info is not None:
                return pack_named(self.name, _without_defaults(self.info, named), partial(write, as_json=True))

            if fetched is None:
                return pack_named(self.name, named)
            return self._pack_with_class_names(named, fetched)
        except InvalidArguments as error:
            # If the caller is itself a served function or a job, this must not look like an error in its own arguments.
            error.is_of_call = True
            raise

    def _pack_with_class_names(self, named: dict[str, Any], description: FunctionInfo) -> bytes:
        """Encode arguments so that a ``Dog`` arrives as a ``Dog``, although the parameter may declare an ``Animal``."""
        worker_wants_all_names = description.arguments.get(NAMES_CLASSES)
        if worker_wants_all_names:
            return pack_named(self.name, named, write_with_class_names)

        # The worker may have loaded a subclass since it described the function. But an external function that takes
        # MessagePack gets the payload as it is, so add names only where an unknown key is ignored.
        for name, schema in description.arguments.get("properties", {}).items():
            if name in named and has_instances([named[name]]) and ignores_unknown_keys(schema):
                named[name] = with_likely_names(named[name])
        return pack_named(self.name, named)


def _without_defaults(info: FunctionInfo, arguments: dict[str, Any]) -> dict[str, Any]:
    """Drop the arguments that only repeat a default, so that the worker's real default applies.

    Agent frameworks pass the defaults of a schema, or None where the schema shows none.
    """
    defaults = {
        name: schema.get("default")
        for name, schema in info.arguments.get("properties", {}).items()
        if isinstance(schema, dict) and name not in info.arguments.get("required", ())
    }
    return {name: value for name, value in arguments.items() if name not in defaults or value is not defaults[name]}


def _read_json(info: FunctionInfo, reply: bytes) -> Any:
    """The reply to a call in JSON. That of a generator has one item per line."""
    try:
        return msgspec.json.Decoder().decode_lines(reply) if info.stream else msgspec.json.decode(reply)
    except UNREADABLE as error:
        raise HandlerFailed("TypeError", f"the reply of {info.name} is not valid JSON: {error}") from None


def _signature_of(function: Any, name: str | None) -> Signature:
    """Return a cached signature. Inspecting a function is slow, and many programs create a remote for each call."""
    is_method = inspect.ismethod(function)
    plain_function = function.__func__ if is_method else function
    if not inspect.isfunction(plain_function):
        return Signature(function, name)
    known = _SIGNATURES.setdefault(plain_function, {})
    if (is_method, name) not in known:
        # A caller has no instance, so it may take a method from its class. Binding it hides ``self``.
        bound = MethodType(function, object()) if is_unbound(function) else function
        known[is_method, name] = Signature(bound, name)
    return known[is_method, name]


def checked_call_options(function: str, given: CallOptions) -> dict[str, Any]:
    """The options that are not None, with ``node`` as a part of ``to``. Raises ``UsageError``."""
    options: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    for name in options:
        if name not in CallOptions.__annotations__:
            raise UsageError(
                f"remote() has no option {name!r}: it takes {', '.join(CallOptions.__annotations__)}. Pass the "
                f"function's own arguments in the call: remote(function)({name}=...)"
            )
    if options.get("wait_for_ready") is False:
        del options["wait_for_ready"]  # A request without options is faster.
    elif "wait_for_ready" in options:
        check_wait_for_ready(options["wait_for_ready"])
    if "node" in options:
        if "to" in options:
            raise UsageError(
                "node= and to= both choose the worker: pass only one, such as to=Capability(..., node=...)"
            )
        options["to"] = Capability(function, Choice.LEAST_OUTSTANDING, node=options.pop("node"))
    if "to" in options:
        check_destination(options["to"])
    check_seconds(timeout_s=options.get("timeout_s"), idle_timeout_s=options.get("idle_timeout_s"))
    check_hedge(options.get("idempotent", False), options.get("hedge_after_s"))
    check_progress(options.get("on_progress"))
    check_ahead(options.get("ahead", 1))
    if any(name in options for name in JOB_ONLY_OPTIONS):
        checked_job_options(options)
    return options


# -- for type checkers only --------------------------------------------------------------------------------------------
#
# The overloads of ``remote`` drop a first parameter that accepts a ``Context``, because callers do not pass it. But the
# parameter of ``def show(value: object)`` accepts a ``Context`` too, and must stay. The protocols below match such
# functions first, by testing whether the parameter also accepts an unrelated class.


class _NoContext:
    """A class that only a parameter of the type ``object`` or ``Any`` accepts."""


class TakesAnything(Protocol[P, R_co]):
    """For type checkers: a function whose first parameter is ``object`` or ``Any``, with all its parameters."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    @overload
    def __call__(self, first: _NoContext, /, *args: Any, **kwargs: Any) -> R_co: ...


class MethodTakesAnything(Protocol[P, R_co]):
    """For type checkers: ``TakesAnything`` for a method that was taken from its class, without ``self``."""

    @overload
    def __call__(self, instance: Any, /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    @overload
    def __call__(self, instance: Any, first: _NoContext, /, *args: Any, **kwargs: Any) -> R_co: ...


# Without a ``key``, only the name ``self`` tells a method from a function, as in ``is_unbound``. These protocols demand
# that name, so their own instance needs another one.


class UnboundMethod(Protocol[P, R_co]):
    """For type checkers: a method that was taken from its class. ``P`` has its parameters without ``self``."""

    def __call__(_, self: Any, *args: P.args, **kwargs: P.kwargs) -> R_co: ...  # noqa: N805 -- see above


class UnboundMethodTakesAnything(Protocol[P, R_co]):
    """For type checkers: an ``UnboundMethod`` whose parameter after ``self`` is ``object`` or ``Any``."""

    @overload
    def __call__(_, self: Any, *args: P.args, **kwargs: P.kwargs) -> R_co: ...  # noqa: N805 -- see above
    @overload
    def __call__(self, instance: Any, first: _NoContext, /, *args: Any, **kwargs: Any) -> R_co: ...
