"""A planner gives the sections of a report to model workers, which stream their words as they write.

zmesh-node --agent examples/planner.py:write       # on each machine that has the model
zmesh-node --agent examples/planner.py:report      # on any machine
python examples/planner.py tides                   # or: zmesh call report tides
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass

import zmesh


@dataclass
class Section:
    title: str
    text: str


@zmesh.function(concurrency=1)  # Each worker handles one call at a time.
def write(prompt: str, max_words: int = 12) -> Iterator[str]:
    """Answer a prompt word by word. This placeholder only repeats the prompt: replace it with your model."""
    for word in f"A few words on {prompt}".split()[:max_words]:
        time.sleep(0.02)  # A synchronous function runs in a thread, so it may block.
        yield word


@zmesh.function
async def report(context: zmesh.Context, topic: str) -> AsyncIterator[Section]:
    """Write a report. The sections are written concurrently, and yielded in order."""
    model = context.network.remote(write, idle_timeout_s=30)

    async def section(title: str) -> Section:
        words = []
        async for word in model(f"the {title} of {topic}"):
            words.append(word)
            context.progress(text=f"{title}: {len(words)} words")
        return Section(title, " ".join(words))

    async with asyncio.TaskGroup() as group:
        for task in [group.create_task(section(title)) for title in ("causes", "effects", "future")]:
            yield await task


if __name__ == "__main__":
    for part in zmesh.connect().remote(report)(" ".join(sys.argv[1:]) or "tides"):
        print(f"{part.title}: {part.text}")
