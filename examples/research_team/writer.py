"""A durable job that collects the team's notes, drafts a report with the OpenAI Agents SDK, and asks for approval."""

import agents
from openai import AsyncOpenAI
from team import MODEL, Conversation, http_client, say

import zmesh


@zmesh.as_step
async def hear(context: zmesh.Context, speaker: str) -> str:
    async for conversation in context.network.state.strong(f"Conversation/{context.job_id}", Conversation).watch():
        if conversation and speaker in conversation.remarks:
            break
    context.emit(f"{speaker}: {conversation.remarks[speaker]}\n\n")
    return conversation.remarks[speaker]


@zmesh.function(durable=True, retries=3)
async def report(context: zmesh.Context, question: str) -> str | None:
    await say("person", question)
    notes = "\n".join([question, await hear("researcher"), await hear("critic")])
    model = agents.OpenAIChatCompletionsModel(MODEL, AsyncOpenAI(http_client=http_client))
    run = agents.Runner.run_streamed(agents.Agent("writer", instructions="Write a short report.", model=model), notes)
    async for event in run.stream_events():
        if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
            context.emit(event.data.delta)
    context.emit("\n\nDo you approve this report?")
    is_approved = await context.input("Do you approve this report?", bool, id="approval")
    context.emit(" Approved." if is_approved else " Rejected.")
    return run.final_output if is_approved else None
