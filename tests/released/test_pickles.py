"""What a program pickled with a release is loaded today, wherever its class has moved."""

from __future__ import annotations

import importlib
import inspect
import io
import lzma
import pickle
import subprocess
import sys
import typing
from pathlib import Path

import msgspec
import pydantic
import pytest

import zmesh
import zmesh.security
from tests.released.pickles import contents
from tests.released.releases import RELEASES, short_version
from tests.released.surface import PUBLIC, public_names

pytestmark = pytest.mark.computes

# The set {"b", "a"}, as a resumed job of version 0.6 gets it and pickles it.
REPLAYED_SET = (
    b"czmesh.functions.values.recording.set_order\nReplayedSet\n((lVa\naVb\natR(dVranks\n(dVa\nI1\nsVb\nI0\nssb."
)


def loaded(data: bytes):
    return pickle.loads(data)  # noqa: S301 - written by pickles.py


def pickled_by(release: Path):
    return loaded(lzma.decompress((release / "pickles.xz").read_bytes()))


def lost(was, now, what: str) -> list[str]:
    """The fields that have gone or changed. A class may have new ones."""
    if isinstance(was, dict) and isinstance(now, dict):
        return [each for name in was for each in lost(was[name], now.get(name, "gone"), f"{what}.{name}")]
    if isinstance(was, list) and isinstance(now, list) and len(was) == len(now):
        return [each for pair in zip(was, now, strict=True) for each in lost(*pair, what)]
    return [] if was == now else [f"{what} was {was!r}, and is {now!r}"]


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: short_version(path.name))
def test_every_public_class_and_function_is_found(release):
    references = pickled_by(release)["references"]
    assert len(references) > 200
    for path, data in references.items():
        module, _, name = path.partition(":")
        assert loaded(data) is getattr(importlib.import_module(module), name), path


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: short_version(path.name))
def test_values_and_errors_have_their_contents(release):
    values, problems = pickled_by(release)["values"], []
    assert len(values) > 50
    for kind, data, was in values:
        try:
            problems += lost(was, contents(loaded(data)), kind)
        except Exception as error:  # noqa: BLE001 - all are listed
            problems.append(f"{kind}: {error!r}")
    assert problems == []


def test_policy_of_an_earlier_release_still_decides():
    (policy,) = [loaded(data) for kind, data, _ in pickled_by(RELEASES[1])["values"] if kind == "Policy"]
    grant = policy.grants[0]
    assert policy.find(zmesh.security.Actor("", party=grant.party), grant.act, grant.target) == grant


def test_a_set_that_a_resumed_job_has_pickled_keeps_its_order():
    assert list(loaded(REPLAYED_SET)) == ["b", "a"]


@pytest.mark.slow
def test_a_pickle_is_loaded_by_a_program_that_has_not_imported_zmesh():
    """Each time zmesh is imported by the way: below a package that has gone, and below one that is a file now."""
    references = pickled_by(RELEASES[0])["references"]
    data = b"".join(references[name] for name in ("zmesh:resumable", "zmesh:Loss"))
    program = (
        "import pickle, sys\n"
        "for _ in range(2):\n"
        "    print(pickle.load(sys.stdin.buffer).__name__)\n"
        "    [sys.modules.pop(name) for name in list(sys.modules) if name.startswith('zmesh')]"
    )
    told = subprocess.run([sys.executable, "-c", program], input=data, capture_output=True)
    assert told.stdout.split() == [b"resumable", b"Loss"], told.stderr


def test_former_modules_hide_no_file_and_each_is_needed():
    former = {name for name, module in sys.modules.items() if name.startswith("zmesh.") and module.__spec__ is None}
    paths = [Path(zmesh.__file__).parents[1].joinpath(*name.split(".")) for name in former]
    assert [path for path in paths if (path / "__init__.py").exists() or path.with_suffix(".py").exists()] == []
    asked = set()

    class Noting(pickle.Unpickler):
        def find_class(self, module, name):
            asked.add(f"{module}.")
            return super().find_class(module, name)

    Noting(io.BytesIO(REPLAYED_SET)).load()
    for pickled in map(pickled_by, RELEASES):
        for data in [*pickled["references"].values(), *(data for _, data, _ in pickled["values"])]:
            Noting(io.BytesIO(data)).load()
    assert {name for name in former if not any(each.startswith(f"{name}.") for each in asked)} == set()


@pytest.mark.parametrize("module", ["zmesh.ports", "zmesh.messaging.durable"])
def test_a_former_module_has_no_other_names(module):
    with pytest.raises(AttributeError, match=f"module '{module}' has no attribute 'Link'"):
        _ = importlib.import_module(module).Link


def exported_by(module: str):
    """The classes and functions of a public module."""
    offered = [getattr(importlib.import_module(module), name) for name in public_names(importlib.import_module(module))]
    return [each for each in offered if isinstance(each, type) or inspect.isfunction(each)]


@pytest.mark.parametrize("module", PUBLIC)
def test_todays_pickles_name_only_public_modules(module):
    """So moving a definition needs no entry in ``base/interpreter/moved.py``. The remedy is ``@exported_from``."""
    offered = exported_by(module)
    assert [each.__qualname__ for each in offered if each.__module__ not in PUBLIC] == []
    assert [loaded(pickle.dumps(each)) for each in offered] == offered


def test_annotations_of_public_classes_still_resolve_in_their_own_module():
    assert typing.get_type_hints(zmesh.NetworkConfig)["home"] is Path
    assert msgspec.inspect.type_info(zmesh.JobStatus).fields
    files = pydantic.TypeAdapter(zmesh.security.StateFiles).validate_python({"weak": "a", "strong": "b"})
    assert files.weak == Path("a")
