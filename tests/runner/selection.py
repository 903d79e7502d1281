"""Assigns each test to one of three tiers, which together are ``make test-all``.

- ``quick`` is ``make test``, or plain ``pytest``: the tests of ``quick.toml``.
- ``standard`` is the rest of CI: all tests that are not slow, those of ``standard.toml`` and ``threats.toml``, and the
  first of each promise in ``promises.toml``.
- ``extended`` has the other slow tests, the ablations, and most repetitions on further transports.

The standard and the extended tier have three parts, which can run separately: see ``PARTS``.

A name is ``FILE::TEST`` or ``FILE::TEST[CASE]``, below ``tests/``. Without a case, it selects the test's first one
that is not marked ``slow``, or else its first.
"""

import tomllib
from pathlib import Path

TESTS = Path(__file__).parents[1]
TIERS = ("quick", "standard", "extended")
# The markers of each part. Only ``system`` needs more than the packages of ``make test``.
PARTS = {"computes": "computes and not system", "real": "not computes and not system", "system": "system"}
CORE_FOLDERS = (
    *("base", "serialization", "security", "transport", "registry", "messaging", "state", "coordinator"),
    *("topics", "node", "client", "testing"),
)
WHOLE_IN_CORE = ("client", "topics", "state", "security")
COMPUTING = {"protocol", "security", "simulated", "sqlite", "testing"}  # folders whose tests have the marker `computes`

# Nodes of one machine use Unix sockets, so these tests are repeated on each transport between machines.
WHOLE_NODES = (
    *(f"messaging/{folder}/" for folder in ("real", "rpc/real", "groups/real", "durable/real")),
    *(f"state/real/test_{name}.py" for name in ("state", "state_faults", "strong_values")),
    *(f"security/real/test_{name}.py" for name in ("policy", "sealed")),
    "coordinator/real/",
)
IN_NAMESPACES = tuple(f"transport/real/test_{name}.py" for name in ("nat", "slow_links"))  # ZeroMQ is their default
REPEATED_ON = {"zeromq": WHOLE_NODES, "tls": IN_NAMESPACES + WHOLE_NODES}

# CI runs the tests of whole nodes on ZeroMQ. Only those of connections, ordering and large payloads run on all three.
ON_EVERY_TRANSPORT = (
    *(f"messaging/real/test_{name}.py" for name in ("messages", "payload_views", "priorities", "sessions_given_up")),
    *(f"messaging/groups/real/test_{name}.py" for name in ("groups", "unicast")),
)


def read_table(name: str) -> dict:
    return tomllib.loads(Path(__file__).with_name(name).read_text(encoding="utf-8"))


def quick_names() -> set[str]:
    quick = read_table("quick.toml")
    names = {name for tests in quick["features"].values() for name in tests}
    return names | {*quick["commands"].values(), *quick["routes"].values()}


def quick_files() -> set[Path]:
    return {TESTS / name.partition("::")[0] for name in quick_names()}


def standard_names() -> set[str]:
    """The tests that CI runs even if they are slow."""
    promised = {tests[0] for section in read_table("promises.toml").values() for tests in section.values()}
    of_threats = {name for section in read_table("threats.toml").values() for name in section.values()}
    return promised | of_threats | {name for tests in read_table("standard.toml").values() for name in tests}


def core_files() -> set[Path]:
    """The files of ``make test-core``."""
    files = {path for folder in CORE_FOLDERS for path in (TESTS / folder).rglob("test_*.py")}
    quick = quick_files()
    return {path for path in files if path in quick or runs_whole_in_core(path)}


def runs_whole_in_core(path: Path) -> bool:
    """Whether ``make test-core`` runs all of this file's tests that are not slow, instead of only the quick ones."""
    folders = path.relative_to(TESTS).parts
    return "simulated" in folders or folders[0] in WHOLE_IN_CORE


def only_computes(path: Path) -> bool:
    """Whether the folder of this test file says that its tests keep no deadline in real time."""
    folders = set(path.relative_to(TESTS).parts) if path.is_relative_to(TESTS) else set()
    return "real" not in folders and not COMPUTING.isdisjoint(folders)


def name_of(item) -> str:
    return item.nodeid.removeprefix("tests/")


def select(items: list, names: set[str]) -> list:
    """Those of pytest's items that the names select. Call it when their markers are complete."""
    chosen = {}
    for item in sorted(items, key=lambda item: item.get_closest_marker("slow") is not None):
        case = name_of(item)
        for name in names & {case, case.partition("[")[0]}:
            chosen.setdefault(name, item)
    return list(chosen.values())


def is_extended(item) -> bool:
    """Whether the item's markers keep it out of CI, unless a list names it."""
    return bool(item.get_closest_marker("slow") or item.get_closest_marker("ablation"))


def first_cases(items: list) -> list:
    """The first case of each test that is neither slow nor an ablation."""
    first = {}
    for item in items:
        if not is_extended(item):
            first.setdefault(name_of(item).partition("[")[0], item)
    return list(first.values())


def tiers_of(items: list, transport: str | None) -> list[str]:
    """The tier of each of pytest's items. ``transport`` is ``None`` unless the run is a repetition."""
    chosen = {}
    if transport is None:
        chosen |= {name_of(item): "standard" for item in select(items, standard_names())}
        portable = [item for item in items if item.get_closest_marker("system") is None]
        chosen |= {name_of(item): "quick" for item in select(portable, quick_names())}
    return [chosen.get(name_of(item)) or _tier_by_cost(item, transport) for item in items]


def _tier_by_cost(item, transport: str | None) -> str:
    if is_extended(item):
        return "extended"
    name = name_of(item)
    runs_on_zeromq_too = transport == "tls" or (transport is None and name.startswith(WHOLE_NODES))
    return "extended" if runs_on_zeromq_too and not name.startswith(ON_EVERY_TRANSPORT) else "standard"


def not_run(names: set[str], cases: set[str]) -> list[str]:
    """The names that match none of these cases."""
    return sorted(names - cases - {case.partition("[")[0] for case in cases})
