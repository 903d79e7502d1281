"""Every patch of the standard library, of an event loop or of a user's class. Python has no suitable hook for them.

``docs/reference/platforms.md`` lists the patches for users, and a test compares real processes with that list. Do not
add more. Importing this module patches nothing, and loads neither asyncio nor logging.
"""

from __future__ import annotations

import marshal
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, partial, wraps
from importlib.machinery import SourceFileLoader
from typing import Any, Final, Literal, TextIO

# ``PatchedLoop`` replaces these methods of an event loop, besides ``run_in_executor``.
LOOP_METHODS: Final = ("call_at", "call_later", "create_future")


@contextmanager
def _replaced(owner: object, name: str, replacement: object) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        setattr(owner, name, original)


# -- the standard library ----------------------------------------------------------------------------------------------


@contextmanager
def using_loaded_libc() -> Iterator[None]:
    """Make ``CDLL(find_library("c"))`` return the C library that this process has loaded already.

    Otherwise ``find_library`` runs ``ldconfig``, and then perhaps a compiler, which fails without a writable ``/tmp``.
    """
    import ctypes.util

    find_library = ctypes.util.find_library

    def find_other_library(name: str) -> str | None:
        return None if name == "c" else find_library(name)

    with _replaced(ctypes.util, "find_library", find_other_library):
        yield


def stabilize_set_literals() -> None:
    """Make the modules that are compiled from now on behave as if they were loaded from ``__pycache__``.

    The order of a set depends on the order of insertion if hashes collide. The bytecode cache stores the members of a
    set literal sorted, and freshly compiled code does not. Without this patch, the first worker after a deployment
    could iterate over such a set in a different order than all later workers, despite an equal hash seed. A job that
    moves between them would then replay its steps in another order.
    """
    compile_source = SourceFileLoader.source_to_code

    def source_to_code(*arguments: Any, **options: Any) -> Any:
        return marshal.loads(marshal.dumps(compile_source(*arguments, **options)))

    SourceFileLoader.source_to_code = source_to_code  # type: ignore[method-assign]  # importlib has no hook for this


@cache  # A second call with the same argument must not patch again.
def observe_log_records(current_observer: Callable[[], Any]) -> None:
    """From now on, pass each log record to the ``add`` method of ``current_observer()``, unless that is None.

    The observer gets a record after the application's handlers. The standard hooks are unsuitable. Adding a root
    handler would disable ``basicConfig`` and ``lastResort``, and ``dictConfig`` would remove the handler. A record
    factory would see records before filters have dropped or redacted them.
    """
    import logging

    call_handlers = logging.Logger.callHandlers

    @wraps(call_handlers)
    def call_handlers_and_observer(self: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(self, record)
        observer = current_observer()
        if observer is not None:
            # Ignore errors such as a bad format string, because the handlers have already reported them.
            with suppress(Exception):
                observer.add(record)

    logging.Logger.callHandlers = call_handlers_and_observer  # type: ignore[method-assign]  # see the docstring


@contextmanager
def stopping_timer_before_exec() -> Iterator[None]:
    """Make ``os.exec*`` stop ``ITIMER_VIRTUAL``. The new program would inherit that timer, and be killed by it."""

    def execute(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        original(*args, **kwargs)

    # All other ``os.exec*`` functions call these two.
    with _replaced(os, "execv", partial(execute, os.execv)), _replaced(os, "execve", partial(execute, os.execve)):
        yield


@contextmanager
def replacing_stream(name: Literal["stdin", "stdout", "stderr"], replacement: TextIO) -> Iterator[None]:
    """Replace one of the standard streams in ``sys`` until the block ends."""
    with _replaced(sys, name, replacement):
        yield


def add_socket_methods(loop: object, watcher: object) -> None:
    """Give the default event loop of Windows the methods of a ``SocketWatcher``, which waits for ready sockets.

    The loop's own methods of these names only raise ``NotImplementedError``.
    """
    for name in ("add_reader", "add_writer", "remove_reader", "remove_writer"):
        setattr(loop, name, getattr(watcher, name))


# -- the user's classes ------------------------------------------------------------------------------------------------


def report_assignments(cls: Any, drafts: Mapping[int, Any]) -> None:
    """Make an actor class add the name of each assigned attribute to ``drafts[id(instance)].assigned``.

    A *draft* (``Draft`` in ``functions/actors/``) holds the instance that one call of an actor may change.
    Comparing the values before and after a call would miss an attribute that was assigned its default value.
    """
    assign = cls.__setattr__
    if assign.__name__ == "assign_and_report":
        return  # The class or one of its bases is already patched.

    def assign_and_report(instance: object, name: str, value: object) -> None:
        assign(instance, name, value)
        draft = drafts.get(id(instance))
        if draft is not None:
            draft.assigned.add(name)

    cls.__setattr__ = assign_and_report


# -- event loops -------------------------------------------------------------------------------------------------------


class _RunInExecutor:
    """The only wrapper of a loop's ``run_in_executor``. A worker and its running jobs share it."""

    def __init__(self, submit: Callable[..., Any]) -> None:
        self._submit = submit
        self.hooks: Any = None

    def __call__(self, executor: object, func: Callable[..., object], *args: object) -> Any:
        if self.hooks is None:
            return self._submit(executor, func, *args)
        return self.hooks.run_in_executor(self._submit, executor, func, *args)


def route_executor_calls(loop: Any, submit: Callable[..., Any]) -> None:
    """From now on, pass the calls of ``loop.run_in_executor`` to ``submit``."""
    loop.run_in_executor = _RunInExecutor(submit)


class PatchedLoop:
    """Lets ``hooks`` intercept the tasks, timers, futures and executor calls of an event loop, until ``restore``.

    Jobs need this to record and replay what their code does with asyncio. ``hooks`` becomes the loop's task factory,
    and its methods replace those in ``LOOP_METHODS``.

    ``hooks.run_in_executor`` gets the function that submits the call as an additional first argument.
    """

    def __init__(self, loop: Any, hooks: Any) -> None:
        self._loop = loop
        self._hooks = hooks
        self._factory = loop.get_task_factory()

        # ``route_executor_calls`` may have installed the wrapper already.
        installed = loop.run_in_executor
        self._run_in_executor = installed if isinstance(installed, _RunInExecutor) else _RunInExecutor(installed)
        self._run_in_executor.hooks = hooks

        self._replacements = {name: getattr(hooks, name) for name in LOOP_METHODS}
        # ``zmesh_hooks`` is a new attribute, by which ``installed_hooks`` finds the hooks.
        self._replacements.update(run_in_executor=self._run_in_executor, zmesh_hooks=hooks)
        # The loop's methods are overridden through its ``__dict__``. If the loop has none, they stay unchanged.
        self._attributes: dict[str, Any] = getattr(loop, "__dict__", {})
        self._shadowed = {name: self._attributes[name] for name in self._replacements if name in self._attributes}
        self._attributes.update(self._replacements)
        loop.set_task_factory(hooks)

    def restore(self) -> None:
        self._run_in_executor.hooks = None
        for name in self._replacements:
            del self._attributes[name]
        self._attributes.update(self._shadowed)
        if self._loop.get_task_factory() is self._hooks:
            self._loop.set_task_factory(self._factory)


def installed_hooks(loop: Any) -> object:
    """Return the hooks of a patched loop, even if the program has set another task factory.

    For a loop that is not patched, the result is its task factory, so the caller must check the type.
    """
    return getattr(loop, "zmesh_hooks", loop.get_task_factory())
