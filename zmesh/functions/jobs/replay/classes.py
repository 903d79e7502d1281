"""Finds the class of a recorded exception, so that a replayed failure matches the job's ``except`` clauses.

A job's history stores only the names of the class and its module. Importing that module would let stored data decide
which code runs, so ``find_class`` looks among the loaded modules. It also handles three special cases:

- The step imports the module inside its body, which a replay skips. ``find_class`` finds the import statement in the
  bytecode of the step or its helpers, and executes that statement.
- The class is defined inside a function. ``find_class`` searches the closures of the step and its helpers.
- The class has moved to another module. ``find_class`` uses a loaded class of the same name, if there is only one.

If no class is found, ``errors.py`` either uses a ``placeholder_class``, or stops the replay and marks the job as
*blocked*.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from zmesh.base.interpreter.internals import has_raise_statement, import_statements
from zmesh.functions.exceptions import is_substitute

# The search for a class visits at most this many of the functions that a step refers to.
MAX_FUNCTIONS: Final = 100

# A class is identified by its module and its qualified name.
ClassName = tuple[str, str]


def find_class(name: ClassName, function: object) -> type[Exception] | None:
    """Return the exception class with this name, or None. ``function`` is the step that raised the exception."""
    if is_local(name):
        return _find_local_class(name, function)
    if not _is_error_class(loaded_object(*name)):
        module, _ = name
        _rerun_imports(function, _package_of(module))
    found = loaded_object(*name)
    return found if _is_error_class(found) else _find_unique_by_name(name)


def _find_local_class(name: ClassName, function: object) -> type[Exception] | None:
    """Find a class that a function creates anew in each call. The step's closures have the one that this job uses."""
    for helper in _reachable_functions(function):
        for value in _closure_of(helper):
            if _is_error_class(value) and (value.__module__, value.__qualname__) == name:
                return value  # type: ignore[no-any-return]  # it was just checked
    return None if is_defined_within(name, function) else _find_unique_by_name(name)


def is_local(name: ClassName) -> bool:
    """Whether the class is defined inside a function."""
    _, qualified_name = name
    return "<locals>" in qualified_name


def is_defined_within(name: ClassName, function: object) -> bool:
    """Return whether the exception class is defined while the step ``function`` runs.

    Each run of the step then creates a new class, so an ``except`` clause outside the step cannot refer to the class.
    """
    module, qualified_name = name
    owner = qualified_name.rpartition(".<locals>.")[0]
    owners = [
        helper
        for helper in _reachable_functions(function)
        if (helper.__module__, helper.__code__.co_qualname) == (module, owner)
    ]
    # ``owners`` holds the function that defines the class. If that function never raises anything, it is probably a
    # class factory. Code outside the step can call a factory too, so the class is not private.
    return any(map(has_raise_statement, owners))


def _is_error_class(value: object) -> bool:
    # Unlike ``isinstance``, this does not read ``value.__class__``, which can run the code of a proxy object.
    return issubclass(type(value), type) and issubclass(value, Exception)  # type: ignore[arg-type]  # it is a class


def loaded_object(module: str, qualified_name: str) -> Any:
    """Return the object with this name in a loaded module, or None."""
    found: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _find_unique_by_name(name: ClassName) -> type[Exception] | None:
    """Search all loaded exception classes for the name. Returns None unless exactly one matches.

    Unlike ``loaded_object``, this finds classes that are not module attributes, and classes that have moved.
    """
    module, qualified_name = name
    classes = [Exception]
    # The list grows while it is traversed, until it has all subclasses.
    for kind in classes:
        classes += type.__subclasses__(kind)
    short_name = qualified_name.rpartition(".")[2]
    namesakes = [kind for kind in classes if kind.__name__ == short_name]
    # Leave out the classes that zmesh itself has created to stand in for recorded or remote exceptions.
    candidates = {kind for kind in namesakes if not ("__zmesh_placeholder__" in vars(kind) or is_substitute(kind))}
    exact = {kind for kind in candidates if (kind.__module__, kind.__qualname__) == name}
    moved = {kind for kind in candidates if not is_local(name) and _may_have_moved(module, kind.__module__)}
    found = exact or moved
    return found.pop() if len(found) == 1 else None


def _may_have_moved(old: str, new: str) -> bool:
    """Return whether a class could plausibly have moved from the module ``old`` to the module ``new``.

    Moves between packages do not count, because unrelated packages use the same names, such as ``HTTPError``.
    """
    return "__main__" in (old, new) or _package_of(old) == _package_of(new)


def _package_of(module: str) -> str:
    package, _, _ = module.partition(".")
    return package


def placeholder_class(name: ClassName, bases: tuple[type[Exception], ...]) -> type[Exception]:
    """Create a class with the name and bases of an exception class that this process cannot find."""
    module, qualified_name = name
    members = {"__module__": module, "__qualname__": qualified_name, "__zmesh_placeholder__": True}
    return type(qualified_name.rpartition(".")[2], bases, members)


def _rerun_imports(function: object, package: str) -> None:
    """Execute the imports from ``package`` that occur in the function, or in functions that it refers to."""
    for helper in _reachable_functions(function):
        for module, names in _imports_of(helper):
            if _package_of(module) == package:
                # An import may fail harmlessly, for example if the step wraps it in ``except ImportError``.
                with suppress(Exception):
                    importlib.__import__(module, fromlist=names)


def _imports_of(function: FunctionType) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield ``(absolute module name, imported names)`` for each import in the function."""
    package = function.__globals__.get("__package__") or ""
    for code in _codes_of(function.__code__):
        for level, module, names in import_statements(code):
            # ``level`` counts the dots of a relative import. In the package "a.b", one dot means "a.b", and two mean
            # "a".
            base = package.rsplit(".", level - 1)[0] if level else ""
            yield ".".join(filter(None, (base, module))), names


def _codes_of(code: CodeType) -> Iterator[CodeType]:
    """Yield ``code``, and all code objects that are nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_of(constant)


def _closure_of(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # A closure variable may have no value yet.
            yield cell.cell_contents


def _reachable_functions(function: Any) -> list[FunctionType]:
    """Return ``function`` and the functions that it refers to, directly or indirectly.

    The search follows closures, globals, module attributes and attributes of ``self``.
    """
    class_of_self = type(getattr(function, "__self__", function))
    start = function if inspect.isroutine(function) else type(function).__call__
    start = getattr(start, "__func__", start)
    if type(start) is not FunctionType:
        return []
    found = [start]
    # The list grows while it is traversed.
    for helper in found:
        for value in _referenced_values(helper, class_of_self):
            if type(value) is FunctionType and value not in found and len(found) < MAX_FUNCTIONS:
                found.append(value)
    return found


def _referenced_values(function: FunctionType, class_of_self: type) -> list[Any]:
    """Return the values that a function's code may refer to.

    For ``api.fetch()``, the code lists only the names "api" and "fetch", and not how they belong together. So each name
    is tried as a global, as an attribute of ``self``, and as an attribute of each module that the function uses.
    """
    names = [name for code in _codes_of(function.__code__) for name in code.co_names]
    variables = [*_closure_of(function), *map(function.__globals__.get, names)]
    modules = [value for value in variables if type(value) is ModuleType]
    attributes = [vars(owner).get(name) for owner in (*class_of_self.__mro__, *modules) for name in names]
    return variables + attributes
