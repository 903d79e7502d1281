"""A camera publishes 30 pictures per second, as numpy arrays. Each viewer gets the newest picture when it is ready.

python examples/camera.py film          # in one terminal
python examples/camera.py watch         # in another, or on another machine of the mesh: it gets every picture
python examples/camera.py watch 0.2     # a slow viewer (0.2 s per picture), which skips old pictures
python examples/camera.py stop          # an emergency stop, which overtakes the pictures

It needs numpy: pip install numpy
"""

from __future__ import annotations

import asyncio
import itertools
import struct
import sys
import time

import numpy as np

import zmesh

SHAPE = (720, 1280, 3)  # One picture has 2.8 MB.
HEAD = struct.Struct("<Qd")  # The header has the picture's number and its timestamp.


async def film() -> None:
    """Publish a bright stripe that moves across a dark picture. No viewer can slow this down."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent()
        print("filming: Ctrl-C ends it")
        for number in itertools.count():
            picture = np.zeros(SHAPE, np.uint8)
            picture[:, number % SHAPE[1]] = 255
            await agent.publish("camera.front", HEAD.pack(number, time.time()) + picture.data, wait=False)
            await asyncio.sleep(-time.monotonic() % (1 / 30))


async def watch(slow_s: float) -> None:
    """Process the newest picture in a loop, until a stop message arrives."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent()
        await agent.join_group("camera.front", newest=True)
        await agent.join_group("camera.stop")
        print("watching: Ctrl-C ends it")
        async for message in agent:
            if message.group == "camera.stop":
                print("stopped")
                return
            number, taken_at = HEAD.unpack_from(message.payload)
            # ``frombuffer`` creates a view of the payload, without copying it.
            picture = np.frombuffer(message.payload, np.uint8, offset=HEAD.size).reshape(SHAPE)
            age_ms = 1000 * (time.time() - taken_at)
            print(f"picture {number}: the stripe is at {np.argmax(picture[0, :, 0])}, {age_ms:.0f} ms ago")
            await asyncio.sleep(slow_s)


async def stop() -> None:
    """Send all viewers a stop message, which overtakes their queued pictures."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent()
        await network.registry.wait_for_nodes(2)
        receipt = await agent.publish("camera.stop", b"", priority=zmesh.MessagePriority.CRITICAL)
        await receipt.delivered(timeout_s=10)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["film"]:
            work = film()
        case ["watch"]:
            work = watch(0.0)
        case ["watch", seconds] if seconds.replace(".", "", 1).isdecimal():
            work = watch(float(seconds))
        case ["stop"]:
            work = stop()
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
