"""A home directory that the first release filled opens whole, now and after its certificates have ended."""

from __future__ import annotations

import asyncio
import tarfile
import time
from pathlib import Path

import pytest

import zmesh
from tests.released.stored_home import ABSENT_AGENT, MESH, REMOTE_AGENT, config
from zmesh.security import Keystore

ARCHIVE = Path(__file__).with_name("home.tar.xz")
YEAR_NS = 365 * 86_400 * 10**9
PATIENCE_S = 60.0  # the bound of a test that has failed


@pytest.fixture
def home(tmp_path: Path) -> Path:
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(tmp_path, filter="tar")  # keeps the modes, which keys must have
    assert Keystore(tmp_path, MESH).remembered() == ("tcp://127.0.0.1:30975",)
    (tmp_path / MESH / "nodes" / "lamp" / "addresses").unlink()  # it would be dialled, and anybody may have that port
    return tmp_path


async def received(agent: zmesh.Agent) -> bytes:
    async with asyncio.timeout(PATIENCE_S):
        return (await anext(agent)).payload


async def stored_in(home: Path) -> dict[str, object]:
    """Everything that ``stored_home.py`` has stored, as today's code finds it."""
    async with zmesh.AgentNetwork(config(home, "desk")) as desk:
        state = desk.state
        found = {key: await state.contents(key) for key in await state.keys()}
        found["strong"] = await state.strong("strong", timeout_s=PATIENCE_S).get()
        found["dead letters"] = [(letter.to_agent, letter.error) for letter in await desk.dead_letters()]
        found["a waiting agent's"] = await received(await desk.register_agent(ABSENT_AGENT))
        lamp = zmesh.AgentNetwork(config(home, "lamp"))
        await lamp.join_network(desk.info().addresses)
        try:
            found["another node's"] = await received(await lamp.register_agent(REMOTE_AGENT))
        finally:
            await lamp.leave_network()
        return found


STORED = {
    "counter": {"counter": 3},
    "flag": {"flag": True},
    "register": {"register": ["a", 1, None]},
    "multi register": {"multi_register": ["one"]},
    "set": {"set": [2, "grüße"]},
    "map": {"map": {"model": "x"}},
    "versioned": {"versioned": b"\x00\xff"},
    "strong": b"agreed again",
    "dead letters": [(8, "ValueError: cannot do this")],
    "a waiting agent's": b"for an agent that nobody has yet",
    "another node's": b"for another node",
}
PLAIN = (b"for an agent that nobody has yet", b"for another node", b"cannot do this", b"agreed", "grüße".encode())


@pytest.mark.parametrize("years", [0, 20])
def test_all_that_the_first_release_stored_is_there(home: Path, years: int, monkeypatch: pytest.MonkeyPatch) -> None:
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + years * YEAR_NS)
    assert asyncio.run(stored_in(home)) == STORED


def test_all_of_it_is_there_after_it_was_encrypted_and_none_of_it_can_be_read_without_the_key(home: Path) -> None:
    assert all(found_on_disk(home, text) for text in PLAIN)
    encrypted = Keystore(home, MESH).encrypt()
    assert len(encrypted.files) == 3
    assert encrypted.remaining == ()
    assert [text for text in PLAIN if found_on_disk(home, text)] == []
    assert asyncio.run(stored_in(home)) == STORED
    assert [text for text in PLAIN if found_on_disk(home, text)] == []


def found_on_disk(home: Path, text: bytes) -> list[Path]:
    return [path for path in home.rglob("*") if path.is_file() and text in path.read_bytes()]
