"""Code that the agents share: a discussion topic, an actor that stores each conversation, and a search tool."""

import os
from dataclasses import dataclass, field

import zmesh

MODEL = os.environ["OPENAI_MODEL"]
DISCUSSION = "team.discussion"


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
        # After a crash, an agent may send a second remark. Only its first remark is kept.
        self.remarks.setdefault(remark.speaker, remark.text)

    @zmesh.function(read_only=True)
    def said_by(self, speaker: str) -> str | None:
        return self.remarks.get(speaker)


@zmesh.function
async def say(context: zmesh.Context, remark: Remark) -> None:
    await context.network.remote(Conversation.add, key=remark.conversation, idempotent=True)(remark)
    await context.network.topic(DISCUSSION, Remark).publish(remark, durable=True)


@zmesh.function(name="library.search")
def search(keywords: str) -> list[str]:
    """Search the team's library."""
    facts = ["The Moon's gravity causes tides.", "Most coasts have two high tides per day.", "Wind causes waves."]
    return [fact for fact in facts if any(word in fact.lower() for word in keywords.lower().split())]
