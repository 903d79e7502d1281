"""A LangGraph agent that reviews the researcher's findings."""

from langchain.agents import create_agent
from team import DISCUSSION, MODEL, Remark, say

import zmesh


@zmesh.subscriber(DISCUSSION, queue="critics", durable=True)
async def review(context: zmesh.Context, remark: Remark) -> None:
    if remark.speaker == "researcher":
        agent = create_agent(f"openai:{MODEL}", system_prompt="Name a weakness of these findings.")
        state = await agent.ainvoke({"messages": remark.text})
        await say(context, Remark(remark.conversation, "critic", state["messages"][-1].text))
