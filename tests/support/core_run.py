"""The plugin of pytest for ``make test-core``, in which ``core_only/sitecustomize.py`` refuses two imports.

A test is skipped at the moment that it asks for a function, a job or the gateway, so no list of such tests is kept. If
the core loads one of these packages unasked, the test fails. A test that asks for them only indirectly, for example in
a child process, calls ``pytest.importorskip("zmesh.functions")``.
"""

import inspect
import sys

import pytest

import zmesh
import zmesh.api  # If the core's own names needed functions, this import would fail before any test is skipped.

ABOVE_THE_CORE = ("zmesh.functions", "zmesh.gateway")
# A module's ``__getattr__`` loads a name such as ``zmesh.Job``.
ENTRY_POINTS = ("serve", "serve_subscriber", "remote", "functions", "jobs", "functions_of", "__getattr__")
DECORATORS = ("function", "actor", "middleware", "lifespan")


def is_asked_for(frame) -> bool:
    """Whether a test has caused the import in this frame by an import statement, or by calling an entry point."""
    outermost = None
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == "zmesh":
            outermost = frame.f_code.co_name
        elif package != "importlib":
            break
        frame = frame.f_back
    return outermost is None or outermost in ENTRY_POINTS


class SkippingFinder:
    """An import hook that skips the current test or file, and a plugin that reports it as skipped."""

    def __init__(self) -> None:
        self._reason = None

    def find_spec(self, name, path=None, target=None):
        if name in ABOVE_THE_CORE and is_asked_for(inspect.currentframe().f_back):
            self._reason = f"it needs {name}"
            pytest.skip(self._reason, allow_module_level=True)

    def pytest_runtest_logstart(self):
        self._reason = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        try:
            return (yield)
        except Exception, BaseExceptionGroup:
            # A task group or the simulator turns the exception of ``pytest.skip`` into a failure.
            if self._reason is not None:
                pytest.skip(self._reason)
            raise


def leave_undecorated(target=None, /, **options):
    return target or leave_undecorated


def pytest_configure(config):
    finder = SkippingFinder()
    sys.meta_path.insert(0, finder)
    config.pluginmanager.register(finder)
    # A file that declares functions must be importable for its other tests. None of these functions is ever served.
    vars(zmesh).update(dict.fromkeys(DECORATORS, leave_undecorated), Context=object)
