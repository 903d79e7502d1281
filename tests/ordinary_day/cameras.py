"""A condition of ``test_publishers.py``: cameras publish uncompressed pictures while their subscriber pauses."""

import asyncio

PICTURES = 8  # Each camera publishes this many during the pause.
PICTURE_BYTES = 1920 * 1080 * 3
PAUSE_S = 1.0


async def pictures_after_a_pause(cameras, receive):
    """Return the pictures that ``receive`` yields for a burst of each camera, as pairs of their two numbers."""

    async def read_until_all_say(word):
        async def repeat():
            while True:
                for number, camera in enumerate(cameras):
                    await camera.send_multipart([word, bytes([number])])
                await asyncio.sleep(0.05)

        repeating = asyncio.create_task(repeat())
        heard = set()
        found = []
        while len(heard) < len(cameras):
            topic, numbers, *_ = await receive()
            if topic == word:
                heard.add(numbers)
            elif topic == b"picture":
                found.append(tuple(numbers))
        repeating.cancel()
        await asyncio.wait([repeating])
        return found

    await read_until_all_say(b"ready")
    picture = bytes(PICTURE_BYTES)
    for index in range(PICTURES):
        for number, camera in enumerate(cameras):
            await camera.send_multipart([b"picture", bytes([number, index]), picture], copy=False)
    await asyncio.sleep(PAUSE_S)
    # This sort is stable, so it keeps the order of each camera's pictures.
    return sorted(await read_until_all_say(b"end"), key=lambda numbers: numbers[0])
