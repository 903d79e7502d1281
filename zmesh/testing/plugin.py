"""The pytest plugin, which provides the fixture ``local_mesh`` and runs simulated tests once for each seed.

Enable it with ``pytest_plugins = ["zmesh.testing.plugin"]`` in a conftest.py. A test that takes the fixture
``simulation`` runs once per seed. ``@pytest.mark.simulated(seeds=20)`` sets the number of seeds, and the options
``--zmesh-seeds`` and ``--zmesh-first-seed`` choose other seeds. An async test runs on the virtual clock, so
``asyncio.sleep`` in it takes simulated time.

pytest-asyncio, anyio and pytest-trio look for async tests after collection, and would run them in real time. To prevent
that, this plugin wraps each simulated async test in a plain function as soon as the test is collected.
"""

from __future__ import annotations

import functools
import inspect
import os
import shutil
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from typing import Any, Final

import pytest

from zmesh.base.config import NetworkConfig
from zmesh.base.signatures import declared_signature
from zmesh.testing.local_mesh import LocalMesh
from zmesh.testing.simulation import Simulation, direct
from zmesh.testing.trials import revision_of

__all__ = [
    "cut",
    "heal",
    "kill",
    "local_mesh",
    "lose",
    "pause",
    "power_off",
    "pytest_addoption",
    "pytest_configure",
    "pytest_fixture_setup",
    "pytest_generate_tests",
    "pytest_pycollect_makeitem",
    "pytest_runtest_makereport",
    "restart",
    "resume",
    "simulation",
]
# This makes pytest show the frames of users' tests and programs, and hide those of this module.
__tracebackhide__ = True

DEFAULT_SEEDS: Final = 10
FIXTURES: Final = frozenset(("simulation", "cut", "lose", "pause", "resume", "kill", "power_off", "restart", "heal"))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options ``--zmesh-seeds`` and ``--zmesh-first-seed``."""
    group = parser.getgroup("zmesh simulation")
    group.addoption(
        "--zmesh-seeds", type=int, help="number of seeds for each simulated test; overrides the test's own number"
    )
    group.addoption("--zmesh-first-seed", type=int, default=0, help="first seed (default 0)")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker ``simulated``."""
    config.addinivalue_line("markers", "simulated(seeds=10): run the test in the simulator, once per seed")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize each test that uses ``simulation`` with its seeds."""
    if "simulation" not in metafunc.fixturenames:
        return
    marker = metafunc.definition.get_closest_marker("simulated")
    default_count = _seeds(metafunc.definition.nodeid, marker) if marker is not None else DEFAULT_SEEDS
    count = metafunc.config.getoption("--zmesh-seeds") or default_count
    first = metafunc.config.getoption("--zmesh-first-seed")
    seeds = range(first, first + count)
    metafunc.parametrize("simulation", seeds, indirect=True, ids=[f"seed{seed}" for seed in seeds])


def _seeds(test: str, marker: pytest.Mark) -> int:
    """Return the number of seeds in ``@pytest.mark.simulated(seeds=20)`` or ``simulated(20)``."""
    given = [*marker.args, *marker.kwargs.values()]
    unknown_keywords = marker.kwargs.keys() - {"seeds"}
    are_integers = all(isinstance(value, int) for value in given)
    if len(given) > 1 or unknown_keywords or not are_integers:
        pytest.fail(f"{test}: write @pytest.mark.simulated(seeds=20), with the number of seeds", pytrace=False)
    return given[0] if given else DEFAULT_SEEDS


@pytest.fixture
def local_mesh(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalMesh]:
    """An empty mesh on loopback. The ``ZMESH_*`` variables lead the application's own clients to it."""
    # All tests use one path, because a module's global client reads the variables only once.
    home = tmp_path_factory.getbasetemp() / "zmesh"
    for name in [name for name in os.environ if name.startswith("ZMESH_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ZMESH_HOME", str(home))
    monkeypatch.setenv("ZMESH_LISTEN", "tcp://127.0.0.1:0")
    monkeypatch.setenv("ZMESH_MDNS", "0")
    try:
        with LocalMesh(NetworkConfig()) as mesh:
            yield mesh
    finally:
        shutil.rmtree(home, ignore_errors=True)


@pytest.fixture
def simulation(request: pytest.FixtureRequest) -> Iterator[Simulation]:
    """The simulated world of this test's seed."""
    current = Simulation(request.param)
    yield current
    current.close()


@pytest.fixture
def cut(simulation: Simulation) -> Callable[..., None]:
    """``cut("a", "b")`` partitions the hosts "a" and "b" from all others, until ``heal()``."""
    return simulation.cut


@pytest.fixture
def lose(simulation: Simulation) -> Callable[..., None]:
    """``lose(0.2, "a")`` drops 20% of the packets from host "a" until ``heal()``. Without names, it affects all."""
    return simulation.lose


@pytest.fixture
def pause(simulation: Simulation) -> Callable[..., None]:
    """``pause("a")`` stops the process where it is, until ``resume("a")`` or ``heal()``."""
    return simulation.pause


@pytest.fixture
def resume(simulation: Simulation) -> Callable[..., None]:
    """``resume("a")`` lets the paused process on host "a" continue."""
    return simulation.resume


@pytest.fixture
def kill(simulation: Simulation) -> Callable[..., None]:
    """``kill("a")`` crashes the program on host "a", until ``restart`` or ``heal``. No ``finally`` block runs."""
    return simulation.kill


@pytest.fixture
def power_off(simulation: Simulation) -> Callable[..., None]:
    """``power_off("a")`` switches off the machine of host "a". Unsynced writes may be lost."""
    return simulation.power_off


@pytest.fixture
def restart(simulation: Simulation) -> Callable[..., None]:
    """``restart("a")`` restarts the program on host "a", with the same disk."""
    return simulation.restart


@pytest.fixture
def heal(simulation: Simulation) -> Callable[[], None]:
    """``heal()`` ends all faults, and starts every host that is down."""
    return simulation.heal


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Let coroutine functions that take ``simulation`` run on the virtual clock."""
    collected = yield
    items = collected if isinstance(collected, list) else [collected]
    for item in items:
        is_simulated = isinstance(item, pytest.Function) and "simulation" in item.fixturenames
        if is_simulated and inspect.iscoroutinefunction(item.obj):
            item.obj = _in_simulated_time(item, item.obj)
    return collected


def _in_simulated_time(item: Any, test: Callable[..., Any]) -> Callable[..., None]:
    """Wrap an async test in a plain function that runs it in simulated time. A method stays a bound method."""

    @functools.wraps(test)
    def run(*_self: object, **arguments: Any) -> None:
        # ``direct`` is like ``asyncio.run``, in simulated time. ``test`` is already bound, so it needs no ``self``.
        direct(item.funcargs["simulation"].world, test(**arguments))

    instance = getattr(test, "__self__", None)
    return run if instance is None else run.__get__(instance)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, Any, Any]:
    """Run async fixtures that take one of the fixtures above on the virtual clock too."""
    # Early versions of pytest-asyncio have already wrapped the function.
    function = inspect.unwrap(fixturedef.func)
    is_generator = inspect.isasyncgenfunction(function)
    if FIXTURES.isdisjoint(fixturedef.argnames):
        return (yield)
    is_async = is_generator or inspect.iscoroutinefunction(function)
    if not is_async:
        return (yield)

    # A fixture that is a method must be bound to the same instance as the test.
    if inspect.ismethod(function) and request.instance is not None:
        function = function.__func__.__get__(request.instance)
    world = request.getfixturevalue("simulation").world
    parameters = declared_signature(function).parameters

    def set_up(**arguments: Any) -> Any:
        coroutine_or_generator = function(**{name: value for name, value in arguments.items() if name in parameters})
        if not is_generator:
            return direct(world, coroutine_or_generator)
        request.addfinalizer(lambda: direct(world, _run_teardown(coroutine_or_generator)))
        return direct(world, anext(coroutine_or_generator))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fixturedef, "func", set_up)
        return (yield)


async def _run_teardown(generator: AsyncGenerator[Any]) -> None:
    async for _ in generator:
        pytest.fail("a fixture must yield exactly once")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the seed, its faults, and the command that runs it again to the report of a failure."""
    report = yield
    current = getattr(item, "funcargs", {}).get("simulation")
    if report.when == "call" and report.failed and isinstance(current, Simulation):
        again = f"again: pytest '{item.nodeid}' --zmesh-first-seed {current.seed} --zmesh-seeds 1"
        report.sections.append(("simulation", f"{current.describe()}\n{revision_of(item.path)}\n{again}"))
    return report
