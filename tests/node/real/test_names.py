"""A chosen name works on every machine, and gives a node no more than its machine's rights."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

import zmesh
from tests.security.real.test_ephemeral_machines import run_once, site_in
from tests.security.real.test_revoked import sees
from tests.support.real_meshes import PATIENCE_S, config, in_loop, until
from zmesh.base.model import now_ms
from zmesh.node.real_environment import take_identity
from zmesh.security.keystore import Keystore

POLICY = """
[servers]
nodes = ["server"]
may.do = "everything"
"""


def names_for(home: Path, *chosen: str, client: bool = False) -> list[str]:
    """The full names of nodes that run at the same time."""
    names = []
    with ExitStack() as stack:
        for name in chosen:
            taken = take_identity(config(home, name, client=client))
            stack.callback(taken.release)
            names.append(taken.identity.node_id)
    return names


@in_loop
async def test_a_member_names_its_nodes_below_its_own_name(tmp_path: Path) -> None:
    home = tmp_path / "laptop"
    async with site_in(tmp_path) as (site, server):
        join = server.invite()
        await run_once(site, server, "laptop", "laptop", join)
        with pytest.raises(zmesh.InvitationError, match="omit the join string"):
            await site.start("laptop", "camera", join)
    assert names_for(home, "camera", "laptop", "laptop/arm") == ["laptop/camera", "laptop", "laptop/arm"]
    assert names_for(home, "store", "worker-1") == ["laptop/store.app", "laptop/worker-1.app"]
    assert names_for(home, "viewer", client=True)[0].startswith("laptop/cli-")
    assert names_for(tmp_path / "server", "server/camera", "camera") == ["server/camera", "camera"]
    with pytest.raises(zmesh.KeystoreError, match="'laptop/camera' is already running"):
        names_for(home, "camera", "camera")
    with pytest.raises(zmesh.KeystoreError, match="at most 31"):
        names_for(home, "x" * 32)

    code = Keystore(tmp_path / "server", "default").recovery_code()
    Keystore(home, "default").restore_authority(code, now_ms(), new_strong_store=False)
    assert names_for(home, "camera", "new") == ["laptop/camera", "new"]


@in_loop
async def test_the_name_of_another_machine_gives_none_of_its_rights(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await run_once(site, server, "laptop", "laptop", server.invite())
        with pytest.raises(zmesh.KeystoreError, match="does not allow"):
            names_for(tmp_path / "laptop", "server/2")
        namesake = await site.start("laptop", "server", bootstrap=server.info().addresses)
        await until(lambda: sees(server, "laptop/server"), "it joins below its own machine")
        assert not namesake.info().has_authority

        await server.apply_policy(POLICY, timeout_s=PATIENCE_S)
        for name, is_allowed in (("server", True), ("laptop/server", False)):
            _, answer = server.explain_policy(f"{name} may ask lights")
            assert answer.is_allowed is is_allowed

        await server.revoke("laptop", timeout_s=PATIENCE_S)
        await until(lambda: not sees(server, "laptop/server"), "it is revoked with its machine")


@in_loop
async def test_an_ephemeral_machine_runs_several_named_nodes(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await run_once(site, server, "pod", "pod", server.invite(ephemeral=True))
    assert names_for(tmp_path / "pod", "alpha", "beta") == ["pod", "pod/beta"]
    with pytest.raises(zmesh.KeystoreError, match="already running"):
        names_for(tmp_path / "pod", "pod", "pod")
