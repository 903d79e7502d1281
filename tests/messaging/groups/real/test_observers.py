"""Observers of sealed messages, for which simulated nodes have no keys."""

from tests.support.real_meshes import Mesh, in_loop
from zmesh.frontend.topics import observing


@in_loop
async def test_a_sealed_message_is_encrypted_for_an_observer_too(tmp_path):
    async with Mesh(tmp_path) as mesh:
        a, b = await mesh.pair()
        sender = await a.register_agent()
        async with observing(b, await b.register_agent(), ["vault"]) as items:
            for payload in (b"secret", bytes(2_000_000)):
                await sender.publish("vault", payload, sealed=True)
                assert (await anext(items)).payload == payload
