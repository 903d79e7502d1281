"""Lazy imports that are safe in a program that forks.

zmesh imports most of its modules on first use, so that programs start quickly. An import can therefore happen at any
time, on any thread. If another thread forks meanwhile, the child inherits the module's import lock, and would wait for
it forever.

The first half of this file has the helpers for lazy loading. The second half is a fork hook, which delays a fork until
no other thread is importing for zmesh. The hook inspects the stacks of all threads, so it also sees plain ``import``
statements, and the imports that the standard library makes for zmesh.
"""

import _imp
import functools
import gc
import os
import sys
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any, Final, ForwardRef

from zmesh.base.process.locks import call_locked
from zmesh.base.process.tracebacks import is_user_file

# A fork waits at most this long, because the other thread may need a module that the forking thread is importing.
FORK_WAIT_S: Final = 30.0
FORK_POLL_S: Final = 0.002

# ``load`` holds this lock during an import, and the fork hook holds it during a fork.
_load_lock = threading.RLock()


def load(name: str) -> ModuleType:
    """Import a large module with the garbage collector off.

    Collections would take a seventh of the import's time, and find little garbage.
    """
    return call_locked(_load_lock, _import_without_gc, name)


@functools.cache
def load_cached(name: str) -> ModuleType:
    """``load`` for frequent calls: only the first one takes a lock."""
    return load(name)


def find(name: str, modules: Iterable[str]) -> object:
    """Load the modules in order until one has the public class or function with this name, and return it."""
    for module in modules:
        found = getattr(load(module), name, None)
        # ``@exported_from`` gives each public definition the module name "zmesh".
        if getattr(found, "__module__", None) == "zmesh":
            return found
    raise AttributeError(f"no module of zmesh defines {name!r}")


def forward_reference(name: str, module: str = "zmesh") -> ForwardRef:
    """For annotations: a type that is imported only when ``typing.get_type_hints`` asks for it."""
    return ForwardRef(f"__import__('importlib').import_module({module!r}).{name}")


class GenericReference:
    """Like ``forward_reference``, for a class that annotations use with type arguments."""

    def __init__(self, name: str, module: str = "zmesh") -> None:
        self._name = name
        self._module = module

    def __getitem__(self, arguments: object) -> object:
        return getattr(import_module(self._module), self._name)[arguments]


def _import_without_gc(name: str) -> ModuleType:
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return import_module(name)
    finally:
        if was_enabled:
            allocations, _, _ = gc.get_count()
            threshold, _, _ = gc.get_threshold()
            # If the program has frozen objects itself, ``unfreeze`` would undo that.
            if allocations > threshold and not gc.get_freeze_count():
                # A collection is due. These two calls avoid it, by moving all objects to the oldest generation
                # unexamined.
                gc.freeze()
                gc.unfreeze()
            gc.enable()


# -- forks -------------------------------------------------------------------------------------------------------------

# Before a fork, ``_before_fork`` takes the locks that an import needs, and checks that no other thread is in the middle
# of one. If one is, it releases the locks, and tries again. ``_after_fork`` releases them in the parent and the child.
#
# Two standard modules complicate this: ``logging`` and ``concurrent.futures.thread``. Each has fork hooks of its own,
# which take the module's lock before a fork, and release it afterwards. Python runs the newest "before" hook first, so
# what our hook must do depends on when the module was imported:
#
#     imported                its "before" hook    our hook
#     before this module      runs after ours      has nothing to make up for
#     after this module       has run already      finds the module's lock held by this thread
#     while our hook waits    does not run         must take the lock, because the module's "after" hook releases it
#
# In the second case, waiting with the lock of ``logging`` could deadlock, because the other thread's import may create
# a logger. So that reentrant lock goes through three steps:
#
# 1. ``_undo_logging_hook`` releases it before we wait.
# 2. ``_try_lock_imports`` takes it for us. ``_after_fork`` releases this hold.
# 3. ``_redo_logging_hook`` takes it a second time. The "after" hook of ``logging`` releases this hold.
#
# The flags below are true in the table's last two cases. Both modules' locks are private, so a lock that a new Python
# lacks is skipped.
_IS_LOGGING_IMPORTED_LATER: Final = "logging" not in sys.modules
_IS_EXECUTOR_IMPORTED_LATER: Final = "concurrent.futures.thread" not in sys.modules
_held_during_fork: Final = ExitStack()


def _before_fork() -> None:
    """Wait until no other thread imports for zmesh, and keep them from starting until the fork is over."""
    deadline = time.monotonic() + FORK_WAIT_S
    while True:
        is_overdue = time.monotonic() > deadline
        _undo_logging_hook()
        are_imports_locked = _try_lock_imports(is_overdue=is_overdue)
        if are_imports_locked:
            break
        time.sleep(FORK_POLL_S)
    _make_up_for_executor_hook()


def _after_fork() -> None:
    _held_during_fork.pop_all().close()


def _try_lock_imports(*, is_overdue: bool) -> bool:
    """Try to take the locks that keep other threads from importing, in the order in which an import takes them.

    Returns False, and holds no lock, if the fork must wait longer. With ``is_overdue``, it always returns True.
    """
    with ExitStack() as locks:
        has_load_lock = _load_lock.acquire(timeout=FORK_POLL_S)
        if has_load_lock:
            locks.callback(_load_lock.release)
        elif not is_overdue:
            return False

        logging_lock = _lock_of_logging()
        if logging_lock is not None:
            logging_lock.acquire()
            locks.callback(_release_if_held, logging_lock)

        # With the interpreter's import lock, no further import can begin. An earlier one may still be running.
        _imp.acquire_lock()
        locks.callback(_imp.release_lock)
        if not is_overdue:
            if _is_other_thread_importing():
                return False
            was_logging_imported_meanwhile = logging_lock is not _lock_of_logging()
            if was_logging_imported_meanwhile:
                return False

        _redo_logging_hook(logging_lock)
        _held_during_fork.push(locks.pop_all())
        return True


def _undo_logging_hook() -> None:
    """Release the lock that the hook of ``logging`` has taken. The import that we wait for may need it for a logger.

    Every attempt repeats this, because an earlier one may not have found ``logging``: a module is briefly missing from
    ``sys.modules`` at the end of its import.
    """
    if _IS_LOGGING_IMPORTED_LATER:
        _release_if_held(getattr(sys.modules.get("logging"), "_lock", None))


def _redo_logging_hook(logging_lock: Any) -> None:
    """Take the reentrant lock of ``logging`` once more, on behalf of its hook, which releases it after the fork."""
    if _IS_LOGGING_IMPORTED_LATER and logging_lock is not None:
        logging_lock.acquire()


def _make_up_for_executor_hook() -> None:
    """Take the lock of the thread pools, unless their hook has done so. That hook releases it after the fork."""
    executors = sys.modules.get("concurrent.futures.thread")
    if _IS_EXECUTOR_IMPORTED_LATER and hasattr(executors, "ThreadPoolExecutor"):
        with suppress(KeyError):
            vars(executors)["_global_shutdown_lock"].acquire(blocking=False)


def _lock_of_logging() -> Any:
    """Return the lock of ``logging``, or None until its fork hooks exist. The root logger is created after them."""
    logging = sys.modules.get("logging")
    return vars(logging).get("_lock") if hasattr(logging, "root") else None


def _release_if_held(lock: Any) -> None:
    """Release a reentrant lock if this thread holds it. In a child, ``logging`` may have reset its lock."""
    if lock is not None:
        with suppress(RuntimeError):
            lock.release()


def _is_other_thread_importing() -> bool:
    # gevent replaces ``threading.get_ident``, so this thread is recognized by its frame.
    others = set(sys._current_frames().values()) - {sys._getframe()}
    return any(map(_imports_for_zmesh, others))


def _imports_for_zmesh(frame: FrameType | None) -> bool:
    """Whether the thread with this innermost frame is importing a module of zmesh, or a module that zmesh needs.

    The search walks outwards from ``frame``. An import is attributed to its nearest caller that is either zmesh or the
    user's code.
    """
    is_importing = False
    while frame is not None:
        code = frame.f_code
        module = f"{frame.f_globals.get('__name__')}."
        # The programs of ``zmesh.tools`` do not count, because they import the user's modules, which can take minutes.
        is_zmesh_frame = module.startswith("zmesh.") and not module.startswith("zmesh.tools.")
        if code.co_filename.startswith("<frozen importlib"):
            is_importing = True
        elif is_zmesh_frame:
            if is_importing or code.co_name == "<module>":
                return True
        elif is_user_file(code.co_filename):
            is_importing = False
        frame = frame.f_back
    return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)
