"""A LangGraph agent that reviews the researcher's findings."""

from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from team import MODEL, http_client, say

import zmesh


@zmesh.function(durable=True, retries=3)
async def review(text: str) -> None:
    agent = create_agent(ChatOpenAI(model=MODEL, http_async_client=http_client), system_prompt="Find a flaw.")
    state = await agent.ainvoke({"messages": text})
    await say("critic", state["messages"][-1].text)
