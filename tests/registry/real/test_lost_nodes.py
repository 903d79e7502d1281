"""A node that is alive, and that no connection reaches.

Nodes that fall silent are in messaging/simulated/test_deadlines.py.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop
from zmesh.base.config import Timings
from zmesh.base.records import NodeRecord
from zmesh.node.real_environment import OpenZmqEnvironment


@pytest.mark.slow
@in_loop
async def test_what_is_sent_to_a_node_whose_data_port_nobody_reaches_is_reported(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_record = OpenZmqEnvironment.make_record
    with closing(socket.socket()) as deaf:
        deaf.bind(("127.0.0.1", 0))  # and nobody listens

        def elsewhere(planes: OpenZmqEnvironment) -> NodeRecord:
            record = make_record(planes)
            return replace(record, data_port=deaf.getsockname()[1]) if record.node_id == "b" else record

        monkeypatch.setattr(OpenZmqEnvironment, "make_record", elsewhere)
        async with Mesh(home) as mesh:
            timings = Timings(suspect_after_s=20.0, dead_after_s=30.0, resume_window_s=1.0)
            a, b = await mesh.pair(timings=timings, unix_sockets=False, tls=False)
            seven, _ = await agents(a, b)
            sending = (seven.send(9, bytes(60_000)) for _ in range(40))  # more than there is credit for
            results = await asyncio.wait_for(asyncio.gather(*sending, return_exceptions=True), PATIENCE_S)
            # A send that was still waiting for credit raises the error itself.
            receipts = [result for result in results if not isinstance(result, zmesh.PeerLost)]
            assert 0 < len(receipts) < 40
            for receipt in receipts:
                with pytest.raises(
                    zmesh.PeerLost, match="node b is alive, but this node could not connect to it for 1 s"
                ):
                    await receipt.delivered(PATIENCE_S)
            assert a.statistics().lost_peer_lost == len(receipts)
            assert [info.node_id for info in a.registry.nodes(zmesh.NodeStatus.ACTIVE)] == ["a", "b"], "it lives"
