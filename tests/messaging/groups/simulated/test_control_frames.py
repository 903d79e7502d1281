"""A wildcard subscription that matches many existing topics, each of which needs control messages."""

from __future__ import annotations

from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.messaging.links.link import MAX_FRAME_CONTROLS


@simulated
async def test_control_messages_are_spread_over_frames(mesh):
    a, b = await mesh.pair()
    a.retain("devices.*")
    publisher = await a.register_agent()
    groups = [f"devices.{device}" for device in range(3 * MAX_FRAME_CONTROLS)]
    for group in groups:
        await publisher.publish(group, b"on")
    dispatcher = node_of(b).plane.dispatcher
    deliver = dispatcher.deliver_topic_controls
    controls_per_frame = []

    def count_and_deliver(node_id, controls, repairs):
        controls_per_frame.append(len(controls))
        deliver(node_id, controls, repairs)

    dispatcher.deliver_topic_controls = count_and_deliver
    received = []
    subscriber = await b.register_agent(handler=lambda message: received.append(message.group))
    await subscriber.join_group("devices.*", last_values=True)
    assert sorted(received) == sorted(groups)
    assert max(controls_per_frame) == MAX_FRAME_CONTROLS
