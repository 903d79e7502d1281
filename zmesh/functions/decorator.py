"""The decorators by which a module declares what a worker serves.

``@zmesh.function`` attaches the options for serving to a function, and changes nothing else about it.
``@zmesh.actor`` does the same for a class. ``@zmesh.lifespan`` declares startup and shutdown code.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, update_wrapper
from math import inf
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple, TypeVar, overload

from zmesh.base.model import is_number
from zmesh.base.public import exported_from
from zmesh.base.signatures import declared_signature
from zmesh.errors import UsageError
from zmesh.functions.jobs.options import checked_retry_policy
from zmesh.messaging.validation import check_served_concurrency

Marked = TypeVar("Marked", bound=Callable[..., object])
Class = TypeVar("Class", bound=type)
Raises = type[Exception] | Iterable[type[Exception]]
OPTIONS_ATTRIBUTE: Final = "_zmesh_function"
ACTOR_ATTRIBUTE: Final = "__zmesh_actor__"
LIFESPAN_ATTRIBUTE: Final = "_zmesh_lifespan"
# The name of a durable function is limited, because it becomes a part of keys in the Raft store.
MAX_DURABLE_NAME_CHARS: Final = 200


class FunctionOptions(NamedTuple):
    """The arguments of ``@zmesh.function``."""

    name: str | None = None
    concurrency: int | None = None
    raises: tuple[type[Exception], ...] = ()
    durable: bool = False
    retries: int = 0
    backoff_s: float | tuple[float, float] | None = None
    time_limit_s: float | None = None
    schedule: str | None = None
    timezone: str | None = None
    rate_limit: str | None = None
    concurrency_key: str | tuple[str, ...] | None = None
    concurrency_per_key: int | None = None
    read_only: bool = False
    actor: str | None = None  # ``@zmesh.actor`` sets this to its name.


class ActorOptions(NamedTuple):
    """The arguments of ``@zmesh.actor``, and the methods of its class."""

    name: str
    idle_s: float
    methods: list[tuple[FunctionType, FunctionOptions]]


# These options need ``durable=True``.
JOB_OPTIONS: Final = (
    "retries",
    "backoff_s",
    "time_limit_s",
    "schedule",
    "timezone",
    "rate_limit",
    "concurrency_key",
    "concurrency_per_key",
)

# The options of each scheduled function, by its module, name and schedule. ``zmesh-node`` reports the unserved ones.
declared_schedules: Final[dict[tuple[str, str, str], FunctionOptions]] = {}


@overload
def function[Marked: Callable[..., object]](marked: Marked, /) -> Marked: ...
@overload
def function(
    *,
    name: str | None = None,
    concurrency: int | None = None,
    raises: Raises = (),
    read_only: bool = False,
    durable: bool = False,
    retries: int = 0,
    backoff_s: float | tuple[float, float] | None = None,
    time_limit_s: float | None = None,
    schedule: str | None = None,
    timezone: str | None = None,
    rate_limit: str | None = None,
    concurrency_key: str | tuple[str, ...] | None = None,
    concurrency_per_key: int | None = None,
) -> Callable[[Marked], Marked]: ...
@exported_from("zmesh")
def function(
    marked: Any = None,
    /,
    *,
    name: str | None = None,
    concurrency: int | None = None,
    raises: Raises = (),
    read_only: bool = False,
    durable: bool = False,
    retries: int = 0,
    backoff_s: float | tuple[float, float] | None = None,
    time_limit_s: float | None = None,
    schedule: str | None = None,
    timezone: str | None = None,
    rate_limit: str | None = None,
    concurrency_key: str | tuple[str, ...] | None = None,
    concurrency_per_key: int | None = None,
) -> Any:
    """Declare a function or a method that other processes can call. The function itself is returned unchanged.

        @zmesh.function(durable=True, retries=3)
        def resize(path: str, width: int) -> str: ...

        remote = zmesh.connect().remote(resize)
        remote("cat.png", 640)  # This is a call.
        remote.spawn("cat.png", 640).result()  # This is a job, which survives crashes.

    Serve the function with ``zmesh-node --agent MODULE`` or ``AgentNetwork.serve``. Arguments are validated against its
    annotations. A plain ``def`` runs in a thread, and a generator streams its items. A first parameter of the type
    ``zmesh.Context`` provides progress reports and checkpointed steps.

    Args:
        name: The name that callers use. The default is the function's own name.
        concurrency: The maximum number of calls that one worker runs at a time. Further calls queue at the caller, and
            go to the first worker with a free slot.
        raises: Exception classes that callers can catch by their original class. They are not worker failures.
        read_only: Declares that a method of an actor changes nothing, so its calls do not wait for other calls.
        durable: Allows the function to be spawned as a job. All the following options need this.
        retries: How often a job is retried after an exception that is not in ``raises``.
        backoff_s: The delay before the first retry, by default 1 s. It doubles with each retry until it reaches 5
            minutes; a pair such as ``(30, 3600)`` also sets that maximum. Jitter shortens each delay by up to 25%.
        time_limit_s: How long one attempt of a job may take, unless the job has a limit of its own.
        schedule: A cron expression such as ``"30 2 * * *"``, or an interval such as ``"@every 90m"``. Each occurrence
            starts one job in the whole mesh.
        timezone: The IANA time zone of the schedule. The default is UTC.
        rate_limit: How often jobs may start in the whole mesh, such as ``"60/minute"``.
        concurrency_key: A parameter such as ``"customer"``, a field such as ``"order.customer"``, or a tuple of them.
            Jobs with the same values run one at a time in the whole mesh.
        concurrency_per_key: How many jobs with the same key may run at a time, instead of one.

    Raises:
        UsageError: An option is invalid. Schedules and limits are checked when the function is served.
    """
    options = FunctionOptions(
        name=name,
        concurrency=concurrency,
        raises=_checked_raises(raises),
        read_only=read_only,
        durable=durable,
        retries=retries,
        backoff_s=backoff_s,
        time_limit_s=time_limit_s,
        schedule=schedule,
        timezone=timezone,
        rate_limit=rate_limit,
        concurrency_key=concurrency_key,
        concurrency_per_key=concurrency_per_key,
    )
    check_function_options(options)

    def mark(target: Any) -> Any:
        return _mark_function(target, options)

    return mark if marked is None else mark(marked)


def _mark_function(target: Any, options: FunctionOptions) -> Any:
    """Attach the options to a function, and return what the decorator puts in its place."""
    inner = target.__func__ if isinstance(target, staticmethod | classmethod) else target
    if not callable(inner) or inspect.isclass(inner):
        advice = f": write @zmesh.function(name={inner!r:.100})" if isinstance(inner, str) else ""
        raise UsageError(f"@zmesh.function decorates a function, not {inner!r:.100}{advice}")

    # ``zmesh-node`` finds unserved schedules by the ``id`` of their options. So each function needs its own copy,
    # even if one decorator object is applied to several functions.
    own_options = FunctionOptions(*options)
    if options.schedule is not None:
        unwrapped = inner.func if isinstance(inner, partial) else inner
        own_name = getattr(unwrapped, "__qualname__", type(unwrapped).__qualname__)
        declared_schedules[unwrapped.__module__, own_name, str(options.schedule)] = own_options

    try:
        setattr(inner, OPTIONS_ATTRIBUTE, own_options)
    except AttributeError:
        # A bound method or a built-in function takes no attributes, so it gets a wrapper that does.
        wrapper = partial(inner)
        setattr(wrapper, OPTIONS_ATTRIBUTE, own_options)
        return wrapper
    return target


def check_function_options(options: FunctionOptions) -> None:
    """Raise ``UsageError`` if an option is invalid, or needs another one that is missing."""
    name = options.name
    durable = options.durable
    if name is not None and (type(name) is not str or not name):
        raise UsageError(f"name={name!r:.100} must be a non-empty string")
    check_served_concurrency(options.concurrency)
    if options.read_only not in (True, False):
        raise UsageError(f"read_only={options.read_only!r:.60} must be True or False")
    if durable not in (True, False):
        raise UsageError(f"durable={durable!r:.60} must be True or False")
    checked_retry_policy(options.retries, options.backoff_s)  # Only its validation is needed here.
    for option in JOB_OPTIONS:
        if not durable and getattr(options, option) != FunctionOptions._field_defaults[option]:
            raise UsageError(f"{option} only applies to jobs: add durable=True, and start the function with spawn")


def _checked_raises(raises: Raises) -> tuple[type[Exception], ...]:
    classes: tuple[Any, ...] = tuple(raises) if isinstance(raises, Iterable) else (raises,)
    if not all(isinstance(cls, type) and issubclass(cls, Exception) for cls in classes):
        raise UsageError(f"raises={raises!r:.100} must be a tuple of exception classes, such as (KeyError, ValueError)")
    return classes


@overload
def actor[Class: type](cls: Class, /) -> Class: ...
@overload
def actor(*, name: str | None = None, idle_s: float = 300.0) -> Callable[[Class], Class]: ...
@exported_from("zmesh")
def actor(cls: Any = None, /, *, name: str | None = None, idle_s: float = 300.0) -> Any:
    """Declare a class that has one instance per key in the whole mesh. Its fields are its stored state.

        @zmesh.actor
        @dataclass
        class Account:
            balance: int = 0

            @zmesh.function
            def deposit(self, amount: int) -> int:
                self.balance += amount
                return self.balance

        zmesh.connect().remote(Account.deposit, key="alice")(5)

    Serve the class with ``zmesh-node --agent MODULE`` or ``AgentNetwork.serve``. The calls for one key run one at a
    time. Their changes are stored before the reply is sent, and a call that raises an exception changes nothing.

    Args:
        cls: A dataclass, ``msgspec.Struct`` or pydantic model whose fields all have defaults.
        name: The name under which the state is stored and the methods are called. The default is that of the class.
        idle_s: How long a node keeps the state of an unused key in memory.

    Returns:
        The same class, which local code can still use directly.

    Raises:
        UsageError: An option is invalid, or the class has no method with ``@zmesh.function``.
    """
    # ``name != str(name)`` is true for a name that is not a string.
    if name is not None and (name != str(name) or not all(part.isidentifier() for part in name.split("."))):
        raise UsageError(f"name={name!r:.100} must be an identifier, or several with dots, such as 'shop.Cart'")
    if not (is_number(idle_s) and 0 < idle_s < inf):
        raise UsageError(f"idle_s={idle_s!r:.100} must be a positive number of seconds")

    def mark(target: Any) -> Any:
        return _mark_actor(target, name, idle_s)

    return mark if cls is None else mark(cls)


def _mark_actor(target: object, name: str | None, idle_s: float) -> type:
    if not isinstance(target, type):
        raise UsageError(f"@zmesh.actor decorates a class, not {target!r:.100}")
    actor_name = name or target.__name__
    attributes = [
        attribute for attribute in dir(target) if is_decorated(inspect.getattr_static(target, attribute, None))
    ]
    if not attributes:
        raise UsageError(f"the actor {target.__name__} has no method with @zmesh.function, so nobody could call it")
    methods = [_install_actor_method(target, attribute, actor_name) for attribute in attributes]
    if len({options.name for _, options in methods}) < len(methods):
        raise UsageError(f"two methods of the actor {target.__name__} have the same name=: rename one of them")
    setattr(target, ACTOR_ATTRIBUTE, ActorOptions(actor_name, idle_s, methods))
    return target


def _install_actor_method(cls: type, attribute: str, actor_name: str) -> tuple[FunctionType, FunctionOptions]:
    """Replace a method of ``cls`` with a copy that callers know as "ACTOR.METHOD". Returns it and its options.

    The original stays unchanged, because other classes may share it. If the actor ``Savings`` inherits ``deposit``
    from the actor ``Account``, the copy is "Savings.deposit", and the original remains "Account.deposit".
    """
    method = inspect.getattr_static(cls, attribute)
    if not is_unbound(method):
        raise UsageError(f"{cls.__name__}.{attribute} belongs to an actor, so its first parameter must be self")
    options: FunctionOptions = getattr(method, OPTIONS_ATTRIBUTE)
    if options.durable or options.concurrency:
        raise UsageError(
            f"{cls.__name__}.{attribute} belongs to an actor, so it takes neither durable= nor concurrency=: move that "
            "work into a function"
        )
    # A method that is inherited from another actor already has that actor's name as a prefix.
    short_name = (options.name or attribute).removeprefix(f"{options.actor}.")
    options = options._replace(name=f"{actor_name}.{short_name}", actor=actor_name)
    copy = _copy_function(method)
    setattr(copy, OPTIONS_ATTRIBUTE, options)
    setattr(cls, attribute, copy)
    return copy, options


def _copy_function(original: FunctionType) -> FunctionType:
    copy = FunctionType(original.__code__, original.__globals__, None, original.__defaults__, original.__closure__)
    copy.__kwdefaults__ = original.__kwdefaults__
    update_wrapper(copy, original)
    if original.__annotate__ is None:  # A decorator may have assigned the annotations.
        copy.__annotations__ = original.__annotations__
    return copy


def actor_options_of(value: object) -> ActorOptions | None:
    """Return the options of a class that is decorated with ``@zmesh.actor``, or None. Subclasses do not count.

    The check is safe for lazy proxy objects, such as Flask's ``request``.
    """
    return vars(value).get(ACTOR_ATTRIBUTE) if issubclass(type(value), type) else None


@exported_from("zmesh")
def lifespan[Network](
    generator: Callable[[Network], AsyncIterator[object] | AbstractAsyncContextManager[object]], /
) -> Callable[[Network], AbstractAsyncContextManager[object]]:
    """Declare the startup and shutdown code of a module that ``zmesh-node --agent`` serves.

        @zmesh.lifespan
        async def lifespan(network: zmesh.AgentNetwork):
            models["en"] = load_model()
            yield
            models.clear()

    The code before ``yield`` runs once the node has joined, and before any of its functions is announced. The code
    after it runs at shutdown, when running calls and jobs have finished. The result is an async context manager, so
    your own program can write ``async with lifespan(network):``. Raises ``UsageError``.
    """
    declared: Any = generator
    if not (callable(declared) and inspect.isasyncgenfunction(inspect.unwrap(declared))):
        name = getattr(declared, "__qualname__", f"{declared!r:.100}")
        raise UsageError(f"@zmesh.lifespan needs an 'async def' with one 'yield', and {name} is not one")
    try:
        declared_signature(declared).bind(None)
    except TypeError:
        raise UsageError(f"the lifespan {declared.__qualname__} must take one argument, the network") from None
    # The user may have applied ``@asynccontextmanager`` already.
    manager: Any = asynccontextmanager(declared) if inspect.isasyncgenfunction(declared) else declared
    setattr(manager, LIFESPAN_ATTRIBUTE, True)
    return manager  # type: ignore[no-any-return]  # either branch makes context managers


def is_lifespan(value: object) -> bool:
    """Whether a value has ``@zmesh.lifespan``."""
    return type(value) is FunctionType and hasattr(value, LIFESPAN_ATTRIBUTE)


def check_durable_name(name: object) -> str:
    """Return the name of a durable function. Raises ``UsageError`` if it is no valid one."""
    if callable(name):
        given = (function_options_of(name) or FunctionOptions()).name or getattr(name, "__name__", "NAME")
        raise UsageError(f"expected the name of a durable function, not the function itself: pass {given!r}")
    if not (isinstance(name, str) and 0 < len(name) <= MAX_DURABLE_NAME_CHARS and name.isprintable()) or "/" in name:
        raise UsageError(
            f"the name of a durable function must have 1 to {MAX_DURABLE_NAME_CHARS} characters without '/', not "
            f"{name!r:.100}"
        )
    return name


def is_decorated(value: Any) -> bool:
    """Whether a value has ``@zmesh.function``. The check does not evaluate lazy proxies, like Flask's ``request``."""
    kind = type(value)
    if kind in (MethodType, staticmethod, classmethod):
        return is_decorated(value.__func__)
    if type(inspect.getattr_static(value, OPTIONS_ATTRIBUTE, None)) is FunctionOptions:
        return True
    return kind is partial and is_decorated(value.func)


def function_options_of(target: object) -> FunctionOptions | None:
    """The options of a function, also through decorators and ``functools.partial``; None if it has none."""
    options = getattr(target, OPTIONS_ATTRIBUTE, None)
    if type(options) is FunctionOptions:
        return options
    if isinstance(target, partial):
        return function_options_of(target.func)
    wrapped = inspect.getattr_static(target, "__wrapped__", None)
    return function_options_of(wrapped) if callable(wrapped) else None


def is_unbound(target: object) -> bool:
    """Whether this is a method that was taken from its class, and not from an instance."""
    if not inspect.isfunction(target):
        return False
    first_parameter = next(iter(declared_signature(target).parameters), "")
    return first_parameter == "self"
