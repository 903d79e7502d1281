"""``Step``: a call whose result a job records, so that it is not repeated when the job resumes.

A step is identified by its function's name and its arguments, and never by its position in the job.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from zmesh.errors import UsageError
from zmesh.functions.encoding import Mismatch, Reader, write, write_in_order
from zmesh.functions.signatures import ContextParameter, result_reader
from zmesh.messaging.mailboxes.handlers import is_coroutine_function

# By function: the reader of its result, and whether it is a plain ``def``. Reading a signature is slow.
_KNOWN: Final = WeakKeyDictionary[object, tuple[Reader, bool]]()


class RemoteFunction:
    """The base of remotes, which know their own name and result."""

    name: str
    _read: Callable[[bytes], Any]


class Step:
    """One call of ``Context.step``: what to run, its identity, and how its result is encoded.

    Raises ``UsageError`` for a function that cannot be a step.
    """

    __slots__ = ("_args", "_kwargs", "_read", "call", "is_plain", "name")

    def __init__(self, work: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        while type(work) is partial:
            args = (*work.args, *args)
            kwargs = work.keywords | kwargs
            work = work.func
        if not callable(work):
            if inspect.iscoroutine(work):
                work.close()
            raise UsageError(f"step() takes a function and its arguments, as in step(search, topic), not {work!r:.100}")
        self.call = partial(work, *args, **kwargs)
        self._args = args
        self._kwargs = kwargs
        self._read: Callable[[bytes], Any]
        if isinstance(work, RemoteFunction):
            self.name = work.name
            self._read = work._read
            self.is_plain = False
            return
        self.name = getattr(work, "__name__", type(work).__name__)
        if self.name == "<lambda>":
            raise UsageError(
                "a step cannot be a lambda, because on replay it is identified by its function's name and its "
                "arguments: write step(search, topic) instead of step(lambda: search(topic))"
            )
        function = getattr(work, "__func__", work)
        known = _KNOWN.get(function) if inspect.isfunction(function) else None
        if known is None:
            known = result_reader(work, f"the step {self.name}"), not is_coroutine_function(work)
            if inspect.isfunction(function):
                _KNOWN[function] = known
        reader, self.is_plain = known
        self._read = reader.read

    @property
    def identity(self) -> bytes:
        """Equal for equal calls, in any process. A step's stored key is a hash of this, so it must never change."""
        args = [None if isinstance(each, ContextParameter) else each for each in self._args]
        kwargs = {name: each for name, each in self._kwargs.items() if not isinstance(each, ContextParameter)}
        try:
            return write_in_order((self.name, args, kwargs))
        except Mismatch as error:
            raise UsageError(
                f"the arguments of the step {self.name} identify it on replay, so they must be serializable, but "
                f"{error}. Get clients and connections from a global or from self instead of passing them"
            ) from None

    def write(self, result: object) -> bytes:
        try:
            return write(result)
        except Mismatch as error:
            raise TypeError(f"cannot record the result of the step {self.name}: {error}") from None

    def read(self, data: bytes) -> Any:
        try:
            return self._read(data)
        except Mismatch as error:
            raise TypeError(
                f"the result of the step {self.name} does not match its return annotation: {error}"
            ) from None
