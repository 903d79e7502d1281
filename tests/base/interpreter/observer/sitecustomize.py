"""Notes the state of a process before it imports zmesh, so that ``changes`` can name what is different later."""

import asyncio
import gc
import importlib
import logging
import os
import resource
import signal
import socket
import sys
import threading
import warnings

LOADED = ("concurrent.futures.thread", "multiprocessing", "queue", "random", "sqlite3", "ssl", "subprocess", "time")


def _owners():
    """The loaded modules of the standard library, and their classes, by name."""
    modules = {name: each for name, each in sys.modules.items() if name.partition(".")[0] in sys.stdlib_module_names}
    classes = {each for module in modules.values() for each in vars(module).values() if isinstance(each, type)}
    return [*modules.items(), *((each.__name__, each) for each in classes)]


def _functions():
    return {
        (f"{owner_name}.{name}", id(owner)): value
        for owner_name, owner in _OWNERS
        for name, value in list(vars(owner).items())
        if callable(value) and (isinstance(owner, type) or not name.startswith("_"))
    }


def _umask():
    with open("/proc/self/status", encoding="ascii") as status:
        return next(line for line in status if line.startswith("Umask"))


def _state():
    limits = {name: getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}
    limits.pop("RLIMIT_OFILE", None)  # an alias
    limits["RLIMIT_LOCKS"] = 10  # Python has no name for it
    return {
        **{name: resource.getrlimit(number) for name, number in limits.items()},
        **{each.name: signal.getsignal(each) for each in signal.Signals},
        **{f"sys.{name}": getattr(sys, name) for name in ("stdin", "stdout", "stderr")},
        "sys.path": os.getcwd() in sys.path,
        "sys.meta_path": list(sys.meta_path),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "sys.settrace": (sys.gettrace(), sys.getprofile()),
        "gc.disable": gc.isenabled(),
        "gc.set_threshold": gc.get_threshold(),
        "gc.freeze": gc.get_freeze_count() > 1000,  # Python 3.12 freezes some objects itself.
        "logging.root": (logging.root.level, list(logging.root.handlers), logging.getLogRecordFactory()),
        "os.umask": _umask(),
        "os.nice": os.nice(0),
        "socket.setdefaulttimeout": socket.getdefaulttimeout(),
        "threading.stack_size": threading.stack_size(),
        "warnings.filters": [each for each in warnings.filters if each[1:4] == (None, Warning, None)],
    }


def changes():
    """Return the names of what has changed in this process and in its running event loop."""
    names = {name for name, value in _state().items() if value != _BEFORE[name]}
    # A module may gain a function when it is first used. A new method of a class overrides an inherited one.
    classes = {id(owner) for _, owner in _OWNERS if isinstance(owner, type)}
    for key, value in _functions().items():
        if value is not _FUNCTIONS.get(key) and (key in _FUNCTIONS or key[1] in classes):
            names.add(key[0])
    loop = asyncio.get_running_loop()
    names |= {name for name in vars(loop) if hasattr(type(loop), name)}
    if loop.get_task_factory() is not None:
        names.add("task_factory")
    if loop.get_exception_handler() is not None:
        names.add("exception_handler")
    return sorted(names)


for _name in LOADED:
    importlib.import_module(_name)
_OWNERS = _owners()
_FUNCTIONS = _functions()
# The limit must be low, so that it can rise. A worker inherits it from a supervisor that has raised it.
resource.setrlimit(resource.RLIMIT_NOFILE, (1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
_BEFORE = _state()
