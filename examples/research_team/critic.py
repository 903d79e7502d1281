"""A LangGraph agent that reviews the researcher's findings."""

from langchain.agents import create_agent
from team import DISCUSSION, MODEL, Remark, say

import zmesh


@zmesh.subscriber(DISCUSSION, queue="critics", durable=True)
async def review(context: zmesh.Context, remark: Remark) -> None:
    if remark.speaker == "researcher":
        state = await create_agent(f"openai:{MODEL}", system_prompt="Find a flaw.").ainvoke({"messages": remark.text})
        await say(context, Remark(remark.conversation, "critic", state["messages"][-1].text))
