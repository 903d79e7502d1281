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


def _functions():
    """The functions and classes in the loaded modules of the standard library, and the methods of those classes."""
    found = {}
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] in sys.stdlib_module_names:
            for name, value in list(vars(module).items()):
                if callable(value) and not name.startswith("_"):
                    found[f"{module_name}.{name}"] = (module, name)
                if isinstance(value, type):
                    methods = (each for each, method in vars(value).items() if callable(method))
                    found |= {f"{value.__name__}.{each}": (value, each) for each in methods}
    return found


def _umask():
    with open("/proc/self/status", encoding="ascii") as status:
        return next(line for line in status if line.startswith("Umask"))


def _state():
    limits = {name: getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")}
    limits.pop("RLIMIT_OFILE", None)  # an alias
    limits["RLIMIT_LOCKS"] = 10  # Python has no name for it
    return {
        **{name: vars(owner).get(attribute) for name, (owner, attribute) in _FUNCTIONS.items()},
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
    loop = asyncio.get_running_loop()
    names |= {name for name in vars(loop) if hasattr(type(loop), name)}
    if loop.get_task_factory() is not None:
        names.add("task_factory")
    if loop.get_exception_handler() is not None:
        names.add("exception_handler")
    return sorted(names)


for _name in LOADED:
    importlib.import_module(_name)
_FUNCTIONS = _functions()
# The limit must be low, so that it can rise. A worker inherits it from a supervisor that has raised it.
resource.setrlimit(resource.RLIMIT_NOFILE, (1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
_BEFORE = _state()
