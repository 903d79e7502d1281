"""A pydantic-ai agent that answers questions with the tools that it discovers in the mesh."""

from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from team import MODEL, http_client, say

import zmesh


@zmesh.function(durable=True, retries=3)
async def research(context: zmesh.Context, text: str) -> None:
    mesh = context.network
    tools = [zmesh.as_step(mesh.remote(info)) for info in await mesh.functions() if info.name.startswith("library.")]
    model = OpenAIChatModel(MODEL, provider=OpenAIProvider(http_client=http_client))
    result = await Agent(model, instructions="Research this.", tools=tools).run(text)
    await say("researcher", result.output)
