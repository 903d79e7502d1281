"""A durable job that collects the team's notes, drafts a report with the OpenAI Agents SDK, and asks for approval."""

import asyncio

import agents
from team import MODEL, Conversation, Remark, say

import zmesh

agents.set_default_openai_api("chat_completions")


async def hear(context: zmesh.Context, speaker: str) -> str:
    said_by = context.network.remote(Conversation.said_by, key=context.job_id, idempotent=True)
    while (text := await said_by(speaker)) is None:  # noqa: ASYNC110  # The actor may be on another node.
        await asyncio.sleep(0.2)
    context.emit(f"{speaker}: {text}\n\n")
    return text


async def write(context: zmesh.Context, notes: str) -> str:
    run = agents.Runner.run_streamed(agents.Agent("writer", instructions="Write a short report.", model=MODEL), notes)
    async for event in run.stream_events():
        if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
            context.emit(event.data.delta)
    return run.final_output


@zmesh.function(durable=True, retries=3)
async def report(context: zmesh.Context, question: str) -> str | None:
    await context.step(say, context, Remark(context.job_id, "person", question))
    remarks = [await context.step(hear, context, speaker) for speaker in ("researcher", "critic")]
    draft = await context.step(write, context, "\n".join([question, *remarks]))
    context.emit("\n\nDo you approve this report?")
    is_approved = await context.input("Do you approve this report?", bool, id="approval")
    context.emit(" Approved." if is_approved else " Rejected.")
    return draft if is_approved else None
