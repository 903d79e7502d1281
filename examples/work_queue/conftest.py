"""Enables the simulator for the tests in this directory."""

pytest_plugins = ["zmesh.testing.plugin"]
