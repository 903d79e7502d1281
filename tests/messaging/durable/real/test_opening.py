"""A journal that is still opening in its thread is not lost when the caller gives up, or the node leaves."""

import asyncio
import threading

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, config, in_loop, read, until
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import MessageFile


class SlowOpening:
    """Holds the thread that has opened a journal, until ``may_finish`` is set."""

    def __init__(self, monkeypatch):
        self.journals: list[Journal] = []
        self.may_finish = threading.Event()
        open_file = MessageFile.open

        def open_slowly(*arguments):
            journal = open_file(*arguments)
            self.journals.append(journal)
            self.may_finish.wait(PATIENCE_S)
            return journal

        monkeypatch.setattr(MessageFile, "open", open_slowly)

    async def cancel_first_send(self, agent):
        sending = asyncio.create_task(agent.send(agent.agent_id, b"cancelled", durable=True))
        await until(lambda: self.journals, "the file is open")
        sending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await sending
        self.may_finish.set()


@in_loop
async def test_durable_send_works_after_the_first_one_was_cancelled(tmp_path, monkeypatch):
    opening = SlowOpening(monkeypatch)
    async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
        agent = await network.register_agent(1)
        await opening.cancel_first_send(agent)
        await agent.send(1, b"second", durable=True)
        assert [message.payload for message in await read(agent, 1)] == [b"second"]


@in_loop
async def test_leaving_unlocks_a_journal_whose_opening_was_cancelled(tmp_path, monkeypatch):
    opening = SlowOpening(monkeypatch)
    async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
        await opening.cancel_first_send(await network.register_agent(1))
    with StoredDeadLetters(opening.journals[0].path) as stored:
        assert stored.waiting() == {}
