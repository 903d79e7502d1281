"""A pydantic-ai agent that answers questions with the tools that it discovers in the mesh."""

from pydantic_ai import Agent
from team import DISCUSSION, MODEL, Remark, say

import zmesh


@zmesh.subscriber(DISCUSSION, queue="researchers", durable=True)
async def research(context: zmesh.Context, remark: Remark) -> None:
    if remark.speaker == "person":
        mesh = context.network
        tools = [mesh.remote(info) for info in await mesh.functions() if info.name.startswith("library.")]
        result = await Agent(f"openai-chat:{MODEL}", instructions="Research this.", tools=tools).run(remark.text)
        await say(context, Remark(remark.conversation, "researcher", result.output))
