"""Imports for the parts of the library that are loaded when they are first used."""

import gc
from importlib import import_module
from types import ModuleType


def load(name: str) -> ModuleType:
    """Import a large module. Imports make little garbage, and looking for it would take a seventh of their time."""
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
