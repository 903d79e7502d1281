"""Which tests ``make test`` runs: those of ``quick.toml``, and the first one of each promise in ``promises.toml``.

A name is ``FILE::TEST`` or ``FILE::TEST[CASE]``, below ``tests/``. Without a case, it selects the test's first one
that is not marked ``slow``, or else its first.
"""

import tomllib
from pathlib import Path

TESTS = Path(__file__).parent


def read_table(name: str) -> dict:
    return tomllib.loads((TESTS / name).read_text(encoding="utf-8"))


def selected_names() -> set[str]:
    quick = read_table("quick.toml")
    names = {name for tests in quick["features"].values() for name in tests}
    names |= {*quick["commands"].values(), *quick["routes"].values()}
    for section in read_table("promises.toml").values():
        names |= {tests[0] for tests in section.values()}
    return names


def selected_files() -> list[str]:
    return sorted({f"tests/{name.partition('::')[0]}" for name in selected_names()})


def select(items: list, names: set[str]) -> list:
    """Those of pytest's items that the names select. Call it when their markers are complete."""
    chosen = {}
    for item in sorted(items, key=lambda item: item.get_closest_marker("slow") is not None):
        case = item.nodeid.removeprefix("tests/")
        if item.get_closest_marker("system") is None:
            for name in names & {case, case.partition("[")[0]}:
                chosen.setdefault(name, item)
    return list(chosen.values())


def not_run(names: set[str], cases: set[str]) -> list[str]:
    """The names that match none of these cases, which are ``MODULE::TEST[CASE]`` as in a JUnit report."""
    ran = cases | {case.partition("[")[0] for case in cases}

    def in_report(name: str) -> str:
        file, _, test = name.partition("::")
        return f"tests.{file.removesuffix('.py').replace('/', '.')}::{test}"

    return sorted(name for name in names if in_report(name) not in ran)
