"""Reads the signatures of users' functions."""

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any


def declared_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Read a signature without failing on annotations that cannot be evaluated.

    By default, ``inspect`` evaluates them all at once. That fails for a class that is defined later, and for a name
    that is imported under ``TYPE_CHECKING``.
    """
    unevaluated = annotationlib.Format.FORWARDREF
    return inspect.signature(function, annotation_format=unevaluated)  # noqa: TID251  # the one permitted call
