"""A released node follows the terms of today's root CA, although it does not know them."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager

import pytest

from tests.released import policy_peer
from tests.security.real.test_policy_terms import EVERYTHING, FIRST, SECOND, until_enforced
from tests.security.real.test_revoked import machines
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, in_loop


@asynccontextmanager
async def released_node(source, *arguments):
    """Yields a function that applies a policy on that node."""
    old = start([sys.executable, policy_peer.__file__, *map(str, arguments)], source)

    async def apply(text):
        old.stdin.write(json.dumps(text).encode() + b"\n")
        old.stdin.flush()
        assert await asyncio.to_thread(old.stdout.readline) == b"applied\n"

    try:
        assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
        yield apply
    finally:
        await asyncio.to_thread(old.communicate, timeout=PATIENCE_S)


@pytest.mark.parametrize("commit", ["5c7896a0", pytest.param("991073b9", marks=pytest.mark.slow)])
@in_loop
async def test_a_released_delegate_loses_its_discarded_policy_and_signs_in_the_new_term(tmp_path, commit):
    source = source_of(commit, tmp_path)
    home = tmp_path / "old"
    async with machines(tmp_path, "desk") as mesh:
        async with released_node(source, home, "", mesh["desk"].invite()) as apply:
            await mesh["desk"].registry.wait_for_nodes(2, PATIENCE_S)
            await mesh["desk"].give_authority("old", timeout_s=PATIENCE_S)
            await mesh["desk"].apply_policy(FIRST, timeout_s=PATIENCE_S)
            await mesh.stop("desk")
            await apply(EVERYTHING)
        desk = await mesh.start("desk")
        await desk.take_authority("old", timeout_s=0.1)
        await desk.give_authority("old", timeout_s=0.1)
        async with released_node(source, home, desk.info().addresses[0]) as apply:
            await desk.registry.wait_for_nodes(2, PATIENCE_S)
            assert (await desk.reach(PATIENCE_S)).reached == ("desk", "old")
            await until_enforced(desk, FIRST)
            await apply(SECOND)
            await until_enforced(desk, SECOND)
