"""A simulated camera with a fast viewer and a slow analyser, as it ran with 0.8.0. Do not change it.

The analyser must not slow the camera down, whether it runs on the viewer's machine or on another.
"""

import asyncio

import zmesh
from zmesh.testing import Simulation, direct

FRAMES = 900
FRAMES_PER_S = 30
FRAME_BYTES = 100_000
ANALYSIS_S = 0.5
MAX_DELAY_S = 12.0  # The camera waits for a few seconds before it skips the analyser.


def film(*, share_a_machine):
    simulation = Simulation(7)
    viewed = []
    durations_s = []
    serving = []

    @zmesh.subscriber("video")
    async def viewer(frame: bytes) -> None:
        viewed.append(int(frame[:8]))

    @zmesh.subscriber("video")
    async def analyser(_frame: bytes) -> None:
        await asyncio.sleep(ANALYSIS_S)

    def machine_with(*subscribers):
        async def main(place):
            async with place.network as network:
                for subscriber in subscribers:
                    await network.serve(subscriber)
                serving.extend(subscribers)
                await asyncio.Event().wait()

        return main

    async def camera(place):
        async with place.network as network:
            await network.registry.wait_for_nodes(2 if share_a_machine else 3, timeout_s=60)
            video = network.topic("video", bytes)
            clock = asyncio.get_running_loop().time
            began = clock()
            for number in range(FRAMES):
                await video.publish(str(number).encode().ljust(FRAME_BYTES))
                await asyncio.sleep(1 / FRAMES_PER_S)
            durations_s.append(clock() - began)
            await asyncio.Event().wait()

    async def scenario():
        if share_a_machine:
            simulation.start("desk", machine_with(viewer, analyser))
        else:
            simulation.start("desk", machine_with(viewer))
            simulation.start("server", machine_with(analyser))
        await simulation.until(lambda: len(serving) == 2, within_s=60)
        simulation.start("camera", camera)
        await simulation.until(lambda: durations_s, within_s=2 * FRAMES * ANALYSIS_S)
        await asyncio.sleep(1)

    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()
    print("the viewer has every frame:", viewed == list(range(FRAMES)))
    print("the camera has kept its rate:", durations_s[0] < FRAMES / FRAMES_PER_S + MAX_DELAY_S)


if __name__ == "__main__":
    film(share_a_machine=False)
    film(share_a_machine=True)
