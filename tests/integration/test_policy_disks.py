"""No file of a machine has a shared value that the machine may not read."""

from __future__ import annotations

import pytest

from tests.integration.meshes import Mesh, in_loop, until

HUB = b'[hubs]\nnodes = ["hub"]\nmay.do = "everything"\n'
GUEST = HUB + b'[phones]\nnodes = ["phone"]\nmay.read = ["open/>"]\nmay.write = ["open/>", "drop/>"]\n'


def stored(home, node, value):
    """The files of a node in which the bytes of a value can be found."""
    files = [path for directory in home.glob(f"*/nodes/{node}") for path in directory.iterdir() if path.is_file()]
    assert files

    def has(path):
        try:
            return value in path.read_bytes()
        except FileNotFoundError:
            return False

    return [path.name for path in files if has(path)]


@pytest.mark.slow
@in_loop
async def test_a_narrower_policy_removes_values_from_the_files_and_their_logs(home):
    async with Mesh(home) as mesh:
        hub, phone = await mesh.node("hub"), await mesh.node("phone")
        await hub.registry.wait_for_nodes(2)
        for value in (b"SECRET of before", b"SECRET weak" * 3000):
            await hub.state.put("wallet", value)
            await until(lambda value=value: stored(home, "phone", value[:16]), "the phone has a copy")
        await hub.state.put("open/news", b"for everybody")
        await phone.state.put("diary", b"SECRET of its own")
        await hub.state.strong("safe").put(b"SECRET strong")
        await until(lambda: stored(home, "phone", b"SECRET strong"), "the phone is a member")
        await hub.apply_policy(GUEST)
        await phone.state.put("drop/box", b"SECRET dropped")
        await phone.state.flushed()
        await until(lambda: not stored(home, "phone", b"SECRET"), "the phone has no secrets")
        assert stored(home, "phone", b"for everybody")
        assert (await hub.state.get("drop/box")).data == b"SECRET dropped"
        assert (await hub.state.get("diary")).data == b"SECRET of its own"
        assert await hub.state.strong("safe").get() == b"SECRET strong"
