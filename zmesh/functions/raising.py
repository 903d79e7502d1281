"""How an exception that a function lists in ``raises`` travels to its caller (docs/spec/13-functions.md).

The caller chooses among the classes that its own ``raises`` lists, and their subclasses that it has loaded. Nothing is
imported, and no constructor runs: constructors often take other arguments than the exception keeps.
"""

from __future__ import annotations

from zmesh.errors import ExpectedError, HandlerFailed
from zmesh.messaging.handlers import describe_error

Classes = tuple[type[Exception], ...]


def expected_error(error: Exception, listed: Classes) -> ExpectedError:
    """The answer for an error that is an instance of one of the listed classes."""
    named = next((kind for kind in type(error).__mro__ if kind in listed), listed[0])
    return ExpectedError(named.__name__, describe_error(error)[1])


def own_error(failure: HandlerFailed, listed: Classes) -> Exception:
    """The error as the function has raised it; the failure itself if the caller does not list its class."""
    kind = next((kind for kind in listed if kind.__name__ == failure.error_type), None)
    if kind is None or not failure.is_expected:
        return failure
    return kind.__new__(kind, failure.error_text)
