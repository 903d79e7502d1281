"""Code that the agents share: a discussion topic, an actor that stores each conversation, and a search tool."""

import os
from dataclasses import dataclass, field

import httpx2

import zmesh

MODEL = os.environ["OPENAI_MODEL"]
DISCUSSION = "team.discussion"
JOB_AFTER_SPEAKER = {"person": "research", "researcher": "review"}
http_client = zmesh.step_transport(httpx2.AsyncClient())  # A resumed job repeats no finished call of a model.


@dataclass
class Remark:
    conversation: str
    speaker: str
    text: str


@zmesh.actor
@dataclass
class Conversation:
    remarks: dict[str, str] = field(default_factory=dict)

    @zmesh.function
    def add(self, remark: Remark) -> None:
        self.remarks[remark.speaker] = remark.text


@zmesh.as_step
async def say(context: zmesh.Context, speaker: str, text: str) -> None:
    await context.network.topic(DISCUSSION, Remark).publish(Remark(context.job_id, speaker, text), durable=True)


@zmesh.subscriber(DISCUSSION, queue="moderators", durable=True)
async def moderate(context: zmesh.Context, remark: Remark) -> None:
    await context.network.remote(Conversation.add, key=remark.conversation, idempotent=True)(remark)
    if function := JOB_AFTER_SPEAKER.get(remark.speaker):
        # All jobs of a conversation have its id, so a remark that is delivered twice starts only one job.
        await context.network.remote(function).spawn_as(remark.conversation, text=remark.text)


@zmesh.function(name="library.search")
def search(keywords: str) -> list[str]:
    """Search the team's library."""
    facts = ["The Moon's gravity causes tides.", "Most coasts have two high tides per day.", "Wind causes waves."]
    return [fact for fact in facts if any(word in fact.lower() for word in keywords.lower().split())]
