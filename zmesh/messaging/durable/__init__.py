"""Durable messages: they survive the restart of either node."""

from zmesh.base.moved import former_names

__getattr__ = former_names(__name__, "zmesh", "StoredDeadLetters once")
