"""``Step``: a call whose result a job records, so that it is not repeated when the job resumes.

A step is identified by its function's qualified name and its arguments, or by an explicit id, and never by its position
in the job.

A job resumes by *replay*: its function runs again from the top, and each step that has a recorded result returns that
result. Calls are compared by the *canonical form* of their arguments, an encoding that is the same in every process.

A replay looks a step up by its ``identity``, and that is usually enough. If several calls share an id, or the code has
changed, ``jobs/replay/matching.py`` also asks:

    checksums           Are the arguments the recorded ones? If not, which one differs?
    encoded_arguments   Which of several concurrent calls with the same id is this?
    fallback_identity   Is this a recorded call, although a default or the name of a temporary file has changed?
    legacy_identity     Is this a call in a history of an older format?
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import suppress
from copy import copy, deepcopy
from functools import cached_property, partial
from itertools import chain, count
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from zmesh.base.signatures import declared_signature
from zmesh.errors import UsageError
from zmesh.functions.introspection.proxies import FunctionProxy
from zmesh.functions.jobs.diagnostics.differences import MAX_PATHS, checksums_of
from zmesh.functions.jobs.options import NO_RETRIES, RetryPolicy
from zmesh.functions.plain_values import TEMPORARY_NAME, WILDCARD, abridged, stable_checksum
from zmesh.functions.signatures import ContextParameter, Signature, result_reader
from zmesh.messaging.mailboxes.handlers import is_coroutine_function
from zmesh.serialization.encoding import Mismatch, Reader, reader_of
from zmesh.serialization.recording.canonical import canonical, qualified_name
from zmesh.serialization.recording.contents import SCALARS, ArgumentCopies, ContentsCheckpoint
from zmesh.serialization.recording.ordered import write_in_order
from zmesh.serialization.wire import write_in_utc

RESULT_ADVICE: Final = "For a stream or another live object, write a step that reads it and returns the data"
UNRECORDED_CALL_ADVICE: Final = (
    "A remote call is a step even without context.step, unless it may be repeated: remote(..., idempotent=True)"
)
# The label of a step that calls a remote begins with this.
REMOTE_LABEL: Final = "remote("
# A larger collection is not compared with the recorded one, because that would block the event loop for too long.
MAX_COMPARED_BYTES: Final = 256 * 1024


class RemoteFunction:
    """The base class of *remotes*, the proxies that ``mesh.remote(f)`` returns. A step may call one."""

    name: str
    _signature: Signature | None
    _key: str | None = None  # The key of the actor, if the function is a method of one.


class Step:
    """One call of ``Context.step``: what to run, its identity, and how its result is encoded.

    There are three kinds of steps:

        created by                 id                   a replay gives the recorded result to a call with
        context.step(f, x)         None                 the same function and equal arguments
        context.step_with(id=...)  chosen by the user   the same id, even if the arguments have changed
        zmesh.as_step(f)           the function's name  the same id, and equal arguments apart from timestamps

    The last kind is called *wrapped*. ``work`` is the function to call, which is ``f`` above. The constructor raises
    ``UsageError`` if that function cannot be a step.
    """

    name: str  # The job's list of steps shows this.
    label: str  # The qualified name that identifies the function, or the quoted id.
    is_sync: bool
    _reader: Reader  # It encodes and decodes the result.
    _parameters: Parameters

    def __init__(
        self,
        work: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        step_id: str | None = None,
        retry_policy: RetryPolicy = NO_RETRIES,
        *,
        is_wrapped: bool = False,
        has_preview: bool = True,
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
        # Most work can be skipped for scalar arguments, because none of them is a context, and none can change.
        self._has_only_scalars = SCALARS.issuperset(map(type, (*args, *kwargs.values())))
        self.id = step_id
        # If the user has chosen the id, the arguments do not identify the step, so large ones are only partly compared.
        self.has_chosen_id = step_id is not None and not is_wrapped
        self._is_wrapped = is_wrapped
        # A replay uses a recorded result only if this many of the ``checksums`` agree. ``MAX_PATHS`` means all.
        self.strict_checksum_count = MAX_PATHS if is_wrapped else 0
        self.retry_policy = retry_policy
        self.has_preview = has_preview  # The job's list of steps shows the beginning of the result.
        self._is_remote = isinstance(work, RemoteFunction)
        # ``remember_arguments`` sets the first two fields, and ``copy_changed_arguments`` derives the third from them.
        self._is_in_use: Callable[[object], bool]
        self._contents_at_call: ContentsCheckpoint | None = None
        self._copies: ArgumentCopies | None = None

        if isinstance(work, RemoteFunction):
            self._init_remote(work)
        elif issubclass(type(work), FunctionProxy):
            # Stored histories identify a blocking remote by its class, and its arguments as they were passed.
            self.name = type(work).__name__
            self.label = qualified_name(type(work))
            _, self._reader, self.is_sync, self._parameters = _function_info(work.__call__, self.name)
        else:
            self.name = getattr(work, "__name__", type(work).__name__)
            if self.name == "<lambda>" and step_id is None:
                raise UsageError(
                    "a step cannot be a lambda, because on replay it is identified by its function's name and its "
                    "arguments: write step(search, topic) instead of step(lambda: search(topic))"
                )
            label, self._reader, self.is_sync, self._parameters = _function_info(work, self.name)
            # A method's label depends on the class of its instance, so the cached one does not apply.
            self.label = qualified_name(work) if isinstance(work, MethodType) else label

        self._name_arguments()
        if is_wrapped:
            # Also record the classes of the objects in the result, even if the return annotation does not name them.
            self._reader = self._reader.keeping_classes
        if step_id is not None:
            self.name = step_id
            self.label = repr(step_id)

    def _init_remote(self, remote: RemoteFunction) -> None:
        self.name = remote.name
        key = "" if remote._key is None else f", key={remote._key!a}"
        self.label = f"{REMOTE_LABEL}{remote.name}{key})"
        self.is_sync = False
        signature = remote._signature
        if signature is None:
            self._reader = reader_of(Any)
            self._parameters = Parameters()
            return
        self._reader = signature.result
        if signature not in _REMOTE_PARAMETERS:
            _REMOTE_PARAMETERS[signature] = Parameters.of(signature.parameters)
        self._parameters = _REMOTE_PARAMETERS[signature]

    def _name_arguments(self) -> None:
        """Keep the arguments in two forms: by parameter name, and as they were passed.

        Both leave out any ``Context``, because it does not identify the call.
        """
        args = self.call.args
        keywords = self.call.keywords
        names: Iterable[str] = self._parameters.positional
        if len(args) > len(self._parameters.positional):
            # The values of ``*args`` are named "*0", "*1" and so on.
            names = chain(names, map("*{}".format, count()))
        self._named_arguments: list[tuple[str, Any]] = [*zip(names, args, strict=False), *keywords.items()]
        if not self._has_only_scalars:
            self._named_arguments = [
                (name, value) for name, value in self._named_arguments if not isinstance(value, ContextParameter)
            ]
            args = tuple(None if isinstance(value, ContextParameter) else value for value in args)
            keywords = {name: value for name, value in keywords.items() if not isinstance(value, ContextParameter)}
        self._arguments_as_passed = args, keywords

    # -- identity ------------------------------------------------------------------------------------------------------

    @property
    def identity(self) -> bytes:
        """Equal for equal calls, in any process. A step's stored name is a hash of this, so it must never change."""
        if self.id is not None:
            return b"step id " + self.id.encode()
        forms = []
        try:
            for name, argument in self._named_arguments:
                form = canonical(argument)
                if form != self._parameters.defaults.get(name):
                    forms.append((name, form))
            return b"step " + write_in_utc((self.label, sorted(forms)))
        except Mismatch as error:
            raise UsageError(
                f"the arguments of the step {self.name} identify it on replay, so they must be serializable, but "
                f"{error}. Get clients and connections from a global or from self, or give the step an id with "
                "context.step_with(id=...)"
            ) from None

    # -- comparing the arguments of two calls --------------------------------------------------------------------------

    def checksums(self, is_in_use: Callable[[object], bool], *, ignores_temporary: bool = False) -> dict[str, int]:
        """The checksums of the arguments and their fields, by a name such as ``order.total``.

        If a replay cannot continue because a call differs from the recorded one, they show which argument has changed.
        A replay also compares those of a step with an id. ``is_in_use`` says whether another step may be changing an
        object, whose value then depends on timing.
        """
        if self.id is None:
            return checksums_of(self._named_arguments)

        work: object = self.call.func
        actor_key = work._key if isinstance(work, RemoteFunction) else None
        checksums = {"the actor": stable_checksum("actor", actor_key)}

        # For a call without arguments, ``_serializable_arguments`` has the function's closure. A wrapped step must
        # not depend on that, because the closure may hold something that changes, such as a counter.
        has_arguments = bool(self.call.args or self.call.keywords)
        if self._is_wrapped and not has_arguments:
            return checksums

        # Users choose an id if the arguments vary between attempts. ``as_prose`` then ignores dates and random ids.
        checksum = partial(stable_checksum, as_prose=self.has_chosen_id, ignores_temporary=ignores_temporary)
        # An argument is identified by its position if it has one, so that a parameter can be renamed.
        positions = {name: position for position, name in enumerate(self._parameters.positional)}

        def sort_key(argument: tuple[str, Any, bytes]) -> str:
            name, _, _ = argument
            return str(positions.get(name, name))

        for name, value, form in sorted(self._serializable_arguments, key=sort_key):
            is_default = form == self._parameters.defaults.get(name)
            if is_default or len(checksums) >= MAX_PATHS:
                continue
            is_too_large = len(form) > MAX_COMPARED_BYTES and not isinstance(value, str | bytes)
            if is_too_large or is_in_use(value):
                # The value cannot be compared, so its checksum agrees with any other.
                checksums[name] = WILDCARD
            else:
                checksums[name] = checksum(positions.get(name, name), value, name)
        return checksums

    @property
    def encoded_arguments(self) -> bytes:
        """The exact arguments of a step with an id, which tell apart concurrent calls. Empty for other steps."""
        return b"" if self.id is None else b"".join(form for _, _, form in self._serializable_arguments)

    @cached_property
    def _serializable_arguments(self) -> list[tuple[str, Any, bytes]]:
        """The (name, value, canonical form) of each serializable argument.

        For a function that is called without arguments, such as a lambda, its defaults and closure variables are used
        instead.
        """
        function: Any = self.call.func
        named = self._named_arguments
        if inspect.isfunction(function) and not (self.call.args or self.call.keywords):
            values = [*(function.__defaults__ or ())]
            # Reading a cell fails if its variable has no value yet.
            with suppress(ValueError):
                values += [cell.cell_contents for cell in function.__closure__ or ()]
            named = [(f"*{number}", value) for number, value in enumerate(values)]
        data = []
        for name, argument in named:
            value = abridged(argument) if self.has_chosen_id else argument
            with suppress(Mismatch):
                data.append((name, value, canonical(value)))
        return data

    # -- recognizing a call whose identity or checksums have changed ---------------------------------------------------

    def fallback_identity(self, is_in_use: Callable[[object], bool]) -> bytes | None:
        """Encode the call without the details that may differ in a later attempt, or return None."""
        if self.strict_checksum_count > 0 and self._has_temporary_path:
            # Leave out the names of temporary files, which are new in each attempt. The ordinary checksums include
            # them, because they must match the checksums in stored histories.
            checksums = self.checksums(is_in_use, ignores_temporary=True)
            return canonical((self.id, *checksums.values()))
        if self.id is not None:
            return None
        try:
            # Leave out the function's defaults and the names of positional arguments, which a deploy may change.
            return canonical((self.label, *self._arguments_as_passed), keeps_defaults=True)
        except Mismatch:
            return None

    def uncached(self) -> Step:
        """Return a copy that computes the canonical forms of the arguments again."""
        duplicate = copy(self)
        vars(duplicate).pop("_serializable_arguments", None)
        return duplicate

    @cached_property
    def _has_temporary_path(self) -> bool:
        return TEMPORARY_NAME.search(self.encoded_arguments) is not None

    @property
    def legacy_identity(self) -> bytes | None:
        """The step's identity in the history formats 3 and 4, which ignore modules and defaults, or None."""
        if self.id is not None:
            return None
        try:
            return write_in_order((self.name, *self._arguments_as_passed))
        except Mismatch:
            return None

    # -- arguments -----------------------------------------------------------------------------------------------------
    #
    # A step does not start at the moment of its call, and the job may change an argument in between. For example,
    # it may create a step that sends a batch, clear that batch, and only then await the step.
    #
    # The step must still see the full batch, by which it was identified. So ``remember_arguments`` saves the contents
    # at the call, and ``copy_changed_arguments`` gives the step a copy of each object that has changed since. After the
    # step, ``merge_copies`` applies its own changes to the originals.

    def remember_arguments(self, is_in_use: Callable[[object], bool] = lambda _: False) -> None:
        """Save the arguments' contents, so that the step sees them even if the job changes them before it starts.

        ``is_in_use`` says whether a change to an object may come from another step instead.
        """
        call = self.call
        if self._has_only_scalars:
            return
        if self._is_remote:
            # A remote function cannot change the caller's objects, so a copy is enough.
            with suppress(TypeError, RecursionError):
                self.call = partial(call.func, *deepcopy(call.args), **deepcopy(call.keywords))
        elif self.mutable_arguments():
            self._contents_at_call = self.checkpoint()
            self._is_in_use = is_in_use
            # Compare as soon as the job's code yields to the event loop, even if it does not await this step yet.
            asyncio.get_running_loop().call_soon(self.copy_changed_arguments)

    def copy_changed_arguments(self) -> None:
        """Replace the objects that the job has changed since ``remember_arguments`` by copies."""
        checkpoint = self._contents_at_call
        self._contents_at_call = None
        if checkpoint is None:
            return
        copies = checkpoint.copies_if_changed(ignore=self._is_in_use)
        if copies is not None:
            keywords = {name: copies.as_it_was(value) for name, value in self.call.keywords.items()}
            self.call = partial(self.call.func, *map(copies.as_it_was, self.call.args), **keywords)
            self._copies = copies

    def merge_copies(self) -> None:
        """After the step has ended, apply its changes of the copies to the originals. Raises ``UsageError``."""
        if self._copies is not None:
            self._copies.merge_copies(self.name)

    def mutable_arguments(self) -> dict[int | str, Any]:
        """Return the arguments that the step may change.

        For ``def send(batch)``, both ``send(items)`` and ``send(batch=items)`` give ``{0: items}``. If the step has an
        id, they give ``{"batch": items}``.
        """
        if self._is_remote or self._has_only_scalars:
            return {}

        # First key each argument by its position, if its parameter has one.
        names = self._parameters.positional
        arguments: dict[int | str, Any] = dict(enumerate(self.call.args))
        for name, value in self.call.keywords.items():
            if name in names[len(self.call.args) :]:
                arguments[names.index(name)] = value
            else:
                arguments[name] = value

        # A step with an id is still recognized if its parameters are reordered, so it uses their names instead.
        name_by_position: dict[int | str, str] = {} if self.id is None else dict(enumerate(names))
        mutable = {
            name_by_position.get(key, key): value
            for key, value in arguments.items()
            if type(value) not in SCALARS and not isinstance(value, ContextParameter)
        }
        return {key: mutable[key] for key in sorted(mutable, key=str)}

    def checkpoint(self) -> ContentsCheckpoint:
        """Save the contents of the arguments."""
        return ContentsCheckpoint(self.mutable_arguments().values())

    # -- results -------------------------------------------------------------------------------------------------------

    def write(self, result: object) -> bytes:
        try:
            return self._reader.record(result)
        except Mismatch as error:
            advice = f". {RESULT_ADVICE}" if isinstance(result, Iterator | AsyncIterator) else ""
            raise TypeError(f"cannot record the result of the step {self.name}: {error}{advice}") from None

    def read(self, data: bytes) -> Any:
        try:
            return self._reader.restore(data)
        except Mismatch as error:
            raise TypeError(
                f"the result of the step {self.name} does not match its return annotation: {error}"
            ) from None


# -- what steps need to know of their functions ------------------------------------------------------------------------


class Parameters(NamedTuple):
    """A function's parameter names and defaults, by which ``f(1)`` and ``f(x=1)`` are recognized as the same call."""

    # The names of the parameters that can be passed by position.
    positional: tuple[str, ...] = ()
    # The canonical form of each default value.
    defaults: dict[str, bytes] = {}  # noqa: RUF012  # The dict is never changed.

    @classmethod
    def of(cls, parameters: Collection[inspect.Parameter]) -> Parameters:
        defaults = {}
        for parameter in parameters:
            with suppress(Mismatch):
                if parameter.default is not parameter.empty:
                    defaults[parameter.name] = canonical(parameter.default)
        positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        names = [parameter.name for parameter in parameters if parameter.kind in positional_kinds]
        return cls(tuple(names), defaults)


class _FunctionInfo(NamedTuple):
    """What a step needs of a local function. Reading a signature is slow, so this is cached."""

    label: str  # The function's qualified name.
    reader: Reader  # It encodes and decodes the function's result.
    is_sync: bool
    parameters: Parameters


# Bound methods have a cache of their own, because they have one parameter less than their function.
_KNOWN_FUNCTIONS: Final = WeakKeyDictionary[object, _FunctionInfo]()
_KNOWN_METHODS: Final = WeakKeyDictionary[object, _FunctionInfo]()
_REMOTE_PARAMETERS: Final = WeakKeyDictionary[Signature, Parameters]()


def _function_info(work: Any, name: str) -> _FunctionInfo:
    function = getattr(work, "__func__", work)
    if not isinstance(function, FunctionType):
        return _inspect(work, name)
    cache = _KNOWN_FUNCTIONS if function is work else _KNOWN_METHODS
    info = cache.get(function)
    if info is None:
        info = cache[function] = _inspect(work, name)
    return info


def _inspect(work: Any, name: str) -> _FunctionInfo:
    try:
        reader = result_reader(work, f"the step {name}")
    except UsageError as error:
        raise UsageError(f"{error}. {RESULT_ADVICE}") from None
    label = qualified_name(work)
    is_sync = not is_coroutine_function(work)
    parameters: Collection[inspect.Parameter]
    try:
        parameters = declared_signature(work).parameters.values()
    except TypeError, ValueError, NameError:
        # Some built-in functions have no signature.
        parameters = ()
    return _FunctionInfo(label, reader, is_sync, Parameters.of(parameters))
