"""Fixtures, meshes and programs that the tests of several components share."""

from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")  # what tests start as child processes
