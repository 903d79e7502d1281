"""A streamed reply: a story arrives word by word, like a language model's tokens. The listener can cancel it.

python examples/storyteller.py tell           # in one terminal
python examples/storyteller.py listen 10      # in another: cancels after ten words; omit the number to hear all
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator

import zmesh

STORY = zmesh.Capability("story")
BEGINNING = (
    *("once", "upon", "a", "time", "there", "was", "a", "mesh", "whose", "nodes"),
    *("told", "each", "other", "stories", "and", "nobody", "was", "in", "between"),
)
SENTENCES = 50


@zmesh.resumable
async def tell(message: zmesh.AgentMessage) -> AsyncIterator[bytes]:
    """Stream the story. ``yield`` waits while the listener is behind, and raises if the listener cancels."""
    words = [word.encode() for word in BEGINNING] * SENTENCES
    said = message.offset  # A stream that resumes after a restart skips the words already received.
    await message.progress(said / len(words), "clearing the throat")
    try:
        for word in words[said:]:
            await asyncio.sleep(0.002)  # This simulates the latency of a language model.
            said += 1
            yield word
            if said % 100 == 0:
                await message.progress(said / len(words), f"{said} words told")
        print(f"told all {said} words")
    except GeneratorExit, asyncio.CancelledError:
        print(f"the listener left after {said} words were told")
        raise


async def serve() -> None:
    """Tell stories until interrupted."""
    async with zmesh.AgentNetwork() as network:
        await network.register_agent(os.getpid(), [STORY.name], tell)
        print("the storyteller is here; Ctrl-C sends it home")
        await asyncio.Event().wait()


async def listen(words: int | None) -> None:
    """Print a streamed story, and cancel the stream after ``words`` words if that is given."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(os.getpid())
        await network.registry.wait_for_capability(STORY.name)
        story = agent.stream(STORY, idle_timeout_s=5.0, ahead=16, resume=True, on_progress=show)
        async for word in story:
            print(word.decode(), flush=True)
            if story.count == words:
                break
        print(f"heard {story.count} words")


def show(progress: zmesh.Progress) -> None:
    """Print the progress, which a user interface would draw as a bar."""
    print(f"[{progress.fraction or 0:.0%}] {progress.text}", flush=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["tell"]:
            work = serve()
        case ["listen", *count]:
            work = listen(int(count[0]) if count else None)
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
