"""Typed Python functions that any program of the mesh can call (docs/functions.md)."""
