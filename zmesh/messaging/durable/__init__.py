"""Durable messages: they survive the restart of either node."""
