"""The homes that releases have filled open whole, on the next day and after their certificates have ended."""

from __future__ import annotations

import asyncio
import contextlib
import io
from pathlib import Path

import pytest

import zmesh
from tests.released.stored_home import ABSENT_AGENT, MESH, REMOTE_AGENT, config
from zmesh.security.keystore import Keystore
from zmesh.tools import cli

PATIENCE_S = 60.0  # the bound of a test that has failed
NEXT_DAY, MUCH_LATER = 1, 20 * 365


async def received(agent: zmesh.Agent) -> bytes:
    async with asyncio.timeout(PATIENCE_S):
        return (await anext(agent)).payload


# -- two nodes of the first release, filled by stored_home.py ----------------------------------------------------------


async def stored_in(home: Path) -> dict[str, object]:
    """Everything that ``stored_home.py`` has stored, as today's code finds it."""
    async with zmesh.AgentNetwork(config(home, "desk", "patient")) as desk:
        state = desk.state
        found = {key: await state.contents(key) for key in await state.keys()}
        found["strong"] = await state.strong("strong", timeout_s=PATIENCE_S).get()
        found["dead letters"] = [(letter.to_agent, letter.error) for letter in await desk.dead_letters()]
        found["a waiting agent's"] = await received(await desk.register_agent(ABSENT_AGENT))
        lamp = zmesh.AgentNetwork(config(home, "lamp", "patient"))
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


@pytest.mark.parametrize("days", [NEXT_DAY, MUCH_LATER])
def test_all_that_the_first_release_stored_is_there(unpack, days):
    assert asyncio.run(stored_in(unpack("3bc55f2/first.tar.xz", days))) == STORED


def test_all_of_it_is_there_after_it_was_encrypted_and_none_of_it_can_be_read_without_the_key(unpack):
    home = unpack("3bc55f2/first.tar.xz", NEXT_DAY)
    assert all(found_on_disk(home, text) for text in PLAIN)
    encrypted = Keystore(home, MESH).encrypt()
    assert len(encrypted.files) == 3
    assert encrypted.remaining == ()
    assert [text for text in PLAIN if found_on_disk(home, text)] == []
    assert asyncio.run(stored_in(home)) == STORED
    assert [text for text in PLAIN if found_on_disk(home, text)] == []


def found_on_disk(home: Path, text: bytes) -> list[Path]:
    return [path for path in home.rglob("*") if path.is_file() and text in path.read_bytes()]


# -- the node ``vault`` of the mesh ``kept``, in the homes of each release ---------------------------------------------

VALUES_AND_MESSAGES = {
    "counter": 5,
    "set": {"a", "ü"},
    "map": {"model": "x"},
    "register": "first",
    "flag": True,
    "versioned": b"versioned",
    "strong": b"strong",
    "dead letters": [f"ValueError: cannot do failing {number}" for number in range(3)],
    "durable messages": [b"for later 0", b"for later 1", b"for later 2"],
}
RULES_AND_WORK = {
    "policy": True,
    "keyed agent": b"12",
    "sealed value": b"1234",
    "durable queue": {b"deposit 0", b"deposit 1", b"deposit 2"},
}


class Account:
    def __init__(self, key, state):
        self.state = state

    async def handle(self, message):
        return await self.state.get()


async def values_and_messages(vault: zmesh.AgentNetwork) -> dict[str, object]:
    state, late = vault.state, await vault.register_agent(99)
    return {
        "counter": await state.counter("jobs").value(),
        "set": set(await state.set("seen").value()),
        "map": dict(await state.map("config").value()),
        "register": await state.register("title").value(),
        "flag": await state.flag("ready").value(),
        "versioned": (await state.get("plan")).data,
        "strong": await state.strong("leader", timeout_s=PATIENCE_S).get(),
        "dead letters": sorted(letter.error for letter in await vault.dead_letters()),
        "durable messages": [await received(late) for _ in range(3)],
    }


async def rules_and_work(vault: zmesh.AgentNetwork) -> dict[str, object]:
    accounts, teller = await vault.coordinator.keyed("account", Account), await vault.register_agent(31)
    await teller.join_group("deposits", queue="tellers")
    deposits = set()
    while len(deposits) < 3:  # one may come twice
        deposits.add(await received(teller))
    return {
        "policy": vault.explain_policy("keepers ask clerk")[1].is_allowed,
        "keyed agent": (await accounts.request("ü", timeout_s=PATIENCE_S, idempotent=True)).payload,
        "sealed value": (await vault.state.get("door/code")).data,
        "durable queue": deposits,
    }


async def found_by(home: Path, *readers) -> dict[str, object]:
    """The node has no peers to be patient with, and a patient one would wait 9 s before it starts a keyed agent."""
    settings = {"mesh": "kept", "node_id": "vault", "listen": "tcp://127.0.0.1:0", "mdns": False}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, **settings)) as vault:
        return {name: found for read in readers for name, found in (await read(vault)).items()}


def printed_by(home: Path, command: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert cli.main([*command.split(), "--home", str(home), "--mesh", "kept", "--no-mdns"]) == 0
    return output.getvalue()


@pytest.mark.parametrize("days", [NEXT_DAY, MUCH_LATER])
def test_the_vault_of_0_1_opens_whole(unpack, days):
    home = unpack("3bc55f2/homes.tar.gz", days) / "home"
    assert asyncio.run(found_by(home, values_and_messages)) == VALUES_AND_MESSAGES


@pytest.mark.parametrize("days", [NEXT_DAY, pytest.param(MUCH_LATER, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", ["plain", "encrypted"])
def test_the_vaults_of_0_3_open_whole(unpack, name, days):
    home = unpack("380d5272/homes.tar.gz", days) / name
    assert bool(found_on_disk(home, b"deposit 0")) == (name == "plain")
    assert "sold" in printed_by(home, "revoked")
    assert ("website" in printed_by(home, "tokens")) == (days == NEXT_DAY)  # it is valid for ten years
    assert "revoked" in printed_by(home, "audit search sold")
    printed_by(home, "audit verify --offline")
    assert asyncio.run(found_by(home, rules_and_work, values_and_messages)) == VALUES_AND_MESSAGES | RULES_AND_WORK
    printed_by(home, "audit verify --offline")  # today's entries continue the release's
