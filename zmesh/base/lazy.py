"""Imports for the parts of the library that are loaded when they are first used."""

import gc
import os
import threading
from collections.abc import Iterable
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import ForwardRef

_loading = threading.RLock()


@cache
def _let_forks_wait() -> None:
    """A fork waits for an import in another thread: the child would wait for ever for the half-made module."""
    import_module("logging")  # a fork takes the locks in reverse order, and an import needs that of logging
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_loading.acquire, after_in_parent=_loading.release, after_in_child=_loading.release)


def load(name: str) -> ModuleType:
    """Import a large module. Imports make little garbage, and looking for it would take a seventh of their time."""
    _let_forks_wait()
    with _loading:
        return _without_collector(name)


@cache
def load_small(name: str) -> ModuleType:
    """``load``, without its import of ``logging`` if there is no other thread that could fork meanwhile."""
    return load(name) if threading.active_count() > 1 else _without_collector(name)


def find(name: str, modules: Iterable[str]) -> object:
    """Load the modules in order until one has the public class or function with this name, and return it."""
    for module in modules:
        found = getattr(load(module), name, None)
        if getattr(found, "__module__", None) == "zmesh":
            return found
    raise AttributeError(f"no module of zmesh defines {name!r}")


def forward_reference(name: str) -> ForwardRef:
    """For annotations: a public class that is imported only when ``typing.get_type_hints`` asks for it."""
    return ForwardRef(f"__import__('zmesh').{name}")


class GenericReference:
    """Like ``forward_reference``, for a class that annotations use with type arguments."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getitem__(self, arguments: object) -> object:
        return getattr(import_module("zmesh"), self._name)[arguments]


def _without_collector(name: str) -> ModuleType:
    collects = gc.isenabled()
    gc.disable()
    try:
        return import_module(name)
    finally:
        if collects:
            if gc.get_count()[0] > gc.get_threshold()[0] and not gc.get_freeze_count():
                gc.freeze()  # these two move all objects to the oldest generation, without looking at them
                gc.unfreeze()
            gc.enable()
