"""Imports for the parts of the library that are loaded when they are first used."""

import gc
import os
import threading
from importlib import import_module
from types import ModuleType

# A fork waits for an import in another thread: the child would wait for ever for the half-made module.
_loading = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_loading.acquire, after_in_parent=_loading.release, after_in_child=_loading.release)


def load(name: str) -> ModuleType:
    """Import a large module. Imports make little garbage, and looking for it would take a seventh of their time."""
    with _loading:
        return _without_collector(name)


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
