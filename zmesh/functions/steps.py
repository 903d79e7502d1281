"""``Step``: a call whose result a job records, so that it is not repeated when the job resumes.

A step is identified by its function's qualified name and its arguments, or by an explicit id, and never by its position
in the job.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from functools import cached_property, partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from zmesh.base.backoff import Backoff
from zmesh.errors import UsageError
from zmesh.functions.encoding import Mismatch, Reader, reader_of, write, write_in_order
from zmesh.functions.signatures import ContextParameter, Signature, declared_signature, result_reader
from zmesh.functions.values.canonical import canonical
from zmesh.messaging.mailboxes.handlers import is_coroutine_function

logger = logging.getLogger("zmesh.jobs")
RETRY_BACKOFF: Final = Backoff(1.0, 300.0)  # of a job or a step that has raised
IMMUTABLE: Final = (str, bytes, int, float, type(None), ContextParameter)  # arguments that need no copy


class RemoteFunction:
    """The base of remotes, which know their own name and result."""

    name: str
    _signature: Signature | None


class Defaults(NamedTuple):
    """The canonical forms of a function's defaults."""

    by_position: tuple[bytes | None, ...] = ()
    by_name: dict[str, bytes] = {}  # noqa: RUF012  # never changed

    @classmethod
    def of(cls, parameters: Collection[inspect.Parameter]) -> Defaults:
        by_name = {}
        for each in parameters:
            with suppress(Mismatch):
                if each.default is not each.empty:
                    by_name[each.name] = canonical(each.default)
        positional = [each for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        return cls(tuple(by_name.get(each.name) for each in positional), by_name)

    def omit(self, args: list[Any], kwargs: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """The same call without the arguments that only repeat a default. Raises ``Mismatch``."""
        if not self.by_name:
            return args, kwargs
        count = len(args)
        while 0 < count <= len(self.by_position) and _is_form_of(self.by_position[count - 1], args[count - 1]):
            count -= 1
        return args[:count], {
            name: each for name, each in kwargs.items() if not _is_form_of(self.by_name.get(name), each)
        }


def _is_form_of(form: bytes | None, value: object) -> bool:
    return form is not None and form == canonical(value)


class _Function(NamedTuple):
    """What a step needs of a local function. Reading a signature is slow, so this is cached."""

    label: str
    reader: Reader
    is_plain: bool
    defaults: Defaults


# By whether it is bound, since a method then has one parameter less.
_KNOWN: Final = {is_bound: WeakKeyDictionary[object, _Function]() for is_bound in (False, True)}


def _inspect(work: Any, name: str) -> _Function:
    function = getattr(work, "__func__", work)
    cache = _KNOWN[function is not work] if inspect.isfunction(function) else {}
    known = cache.get(function) if cache else None
    if known is None:
        reader = result_reader(work, f"the step {name}")
        known = _Function(
            qualified_name(work), reader, not is_coroutine_function(work), Defaults.of(_parameters_of(work))
        )
        if inspect.isfunction(function):
            cache[function] = known
    return known


def qualified_name(work: Any) -> str:
    """As in ``mail.Client.send``. A script has the name that it would have as a module."""
    if inspect.ismethod(work):  # two classes may inherit it from one
        owner = work.__self__
        return f"{qualified_name(owner if isinstance(owner, type) else type(owner))}.{work.__name__}"
    named = work if hasattr(work, "__qualname__") else type(work)
    name: str = named.__qualname__.rpartition("<locals>.")[2]  # the function around it may be renamed freely
    module = getattr(named, "__module__", None)
    if module in ("__main__", "__mp_main__"):
        script = sys.modules[module]
        module = getattr(script.__spec__, "name", None) or PurePath(getattr(script, "__file__", "")).stem
    return f"{module}.{name}" if module else name


class Step:
    """One call of ``Context.step``: what to run, its identity, and how its result is encoded.

    Raises ``UsageError`` for a function that cannot be a step.
    """

    def __init__(
        self, work: Any, args: tuple[Any, ...], kwargs: dict[str, Any], step_id: str | None = None, retries: int = 0
    ) -> None:
        while type(work) is partial:
            args = (*work.args, *args)
            kwargs = work.keywords | kwargs
            work = work.func
        if not callable(work):
            if inspect.iscoroutine(work):
                work.close()
            raise UsageError(f"step() takes a function and its arguments, as in step(search, topic), not {work!r:.100}")
        self.call = partial(work, *args, **kwargs)
        self.id = step_id
        self.retries = retries
        if isinstance(work, RemoteFunction):
            self.name = work.name
            self.label = f"remote({work.name})"
            self.is_plain = False
            self._reader = reader_of(Any) if work._signature is None else work._signature.result
            self._defaults = _defaults_of_remote(work._signature)
        else:
            self.name = getattr(work, "__name__", type(work).__name__)
            if self.name == "<lambda>" and step_id is None:
                raise UsageError(
                    "a step cannot be a lambda, because on replay it is identified by its function's name and its "
                    "arguments: write step(search, topic) instead of step(lambda: search(topic))"
                )
            label, self._reader, self.is_plain, self._defaults = _inspect(work, self.name)
            self.label = qualified_name(work) if inspect.ismethod(work) else label  # that depends on the instance
        if step_id is not None:
            self.name = step_id
            self.label = repr(step_id)

    # -- identity ------------------------------------------------------------------------------------------------------

    @cached_property
    def identity(self) -> bytes:
        """Equal for equal calls, in any process. A step's stored name is a hash of this, so it must never change."""
        if self.id is not None:
            return b"step id " + self.id.encode()
        try:
            return self._identity_of(self.call)
        except Mismatch as error:
            raise UsageError(
                f"the arguments of the step {self.name} identify it on replay, so they must be serializable, but "
                f"{error}. Get clients and connections from a global or from self, or give the step an id with "
                "context.step_with(id=...)"
            ) from None

    def _identity_of(self, call: partial[Any]) -> bytes:
        return b"step " + canonical((self.label, *self._defaults.omit(*_without_context(call))))

    @property
    def legacy_identity(self) -> bytes | None:
        """The identity in formats 3 and 4, which know neither modules nor defaults; None if it has none."""
        with suppress(Mismatch):
            if self.id is None:
                return write_in_order((self.name, *_without_context(self.call)))
        return None

    # -- arguments -----------------------------------------------------------------------------------------------------

    def copy_arguments(self) -> None:
        """Keep the arguments as they are now, whatever the job does to them until the step runs."""
        self.call = self.call_with_copies()

    def call_with_copies(self) -> partial[Any]:
        """A replay skips the step, so the job must not see what the step does to its arguments, even the first time."""
        call = self.call
        values = (*call.args, *call.keywords.values())
        if all(isinstance(value, IMMUTABLE) for value in values):
            return call
        return partial(
            call.func,
            *map(self._copied, call.args),
            **{name: self._copied(each) for name, each in call.keywords.items()},
        )

    def _copied(self, value: Any) -> Any:
        with suppress(Mismatch, TypeError, RecursionError):
            if not isinstance(value, IMMUTABLE):
                if self.id is not None:  # it may take something like a client, which is no data and must not be copied
                    write(value)
                return deepcopy(value)
        return value

    def warn_if_changed(self, call: partial[Any]) -> None:
        """Say that a change to an argument is lost. ``call`` is from ``call_with_copies``, and has run."""
        if call is self.call or self.id is not None or self.label in _WARNED:
            return
        with suppress(Mismatch):
            if self._identity_of(call) == self.identity:
                return
        _WARNED.add(self.label)
        logger.warning(
            "the step %s has changed one of its arguments. In a job, a step gets copies, so the job does not see the "
            "change: return the new value instead",
            self.label,
        )

    # -- results -------------------------------------------------------------------------------------------------------

    def write(self, result: object) -> bytes:
        try:
            return self._reader.record(result)
        except Mismatch as error:
            raise TypeError(f"cannot record the result of the step {self.name}: {error}") from None

    def read(self, data: bytes) -> Any:
        try:
            return self._reader.restore(data)
        except Mismatch as error:
            raise TypeError(
                f"the result of the step {self.name} does not match its return annotation: {error}"
            ) from None


_WARNED: Final[set[str]] = set()  # the steps of which ``warn_if_changed`` has warned
_REMOTE_DEFAULTS: Final = WeakKeyDictionary[Signature, Defaults]()


def _defaults_of_remote(signature: Signature | None) -> Defaults:
    if signature is None:
        return Defaults()
    if signature not in _REMOTE_DEFAULTS:
        _REMOTE_DEFAULTS[signature] = Defaults.of(signature.parameters)
    return _REMOTE_DEFAULTS[signature]


def _parameters_of(function: Callable[..., Any]) -> Collection[inspect.Parameter]:
    try:
        return declared_signature(function).parameters.values()
    except (TypeError, ValueError, NameError):  # a built-in one
        return ()


def _without_context(call: partial[Any]) -> tuple[list[Any], dict[str, Any]]:
    args = [None if isinstance(each, ContextParameter) else each for each in call.args]
    return args, {name: each for name, each in call.keywords.items() if not isinstance(each, ContextParameter)}
