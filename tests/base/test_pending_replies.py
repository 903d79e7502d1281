"""``PendingReplies`` gives each request its own reply, and forgets the request however it ends."""

import asyncio
from contextlib import closing

import pytest

from zmesh.base.pending_replies import PendingReplies


@pytest.fixture
def replies():
    with closing(asyncio.new_event_loop()) as loop:
        yield PendingReplies(loop, first_id=7)


def test_replies_may_arrive_in_any_order(replies):
    with replies.expect("a") as first, replies.expect("a") as second:
        replies.resolve("a", 8, "second")
        replies.resolve("a", 7, "first")
        assert list(replies) == [first, second]
    assert (first.future.result(), second.future.result()) == ("first", "second")
    assert not replies


def test_only_the_first_reply_of_the_asked_node_counts(replies):
    with replies.expect("a") as pending:
        replies.resolve("b", pending.request_id, "from another node")
        replies.resolve("a", pending.request_id, "first")
        replies.resolve("a", pending.request_id, "repeated")
    assert pending.future.result() == "first"


def test_late_reply_does_not_answer_the_next_request(replies):
    with pytest.raises(TimeoutError), replies.expect("a") as abandoned:
        raise TimeoutError
    with replies.expect("a") as pending:
        replies.resolve("a", abandoned.request_id, "late")
        assert len(replies) == 1
    assert not pending.future.done()


def test_cancelled_request_is_not_found(replies):
    with replies.expect("a", "its context") as pending:
        assert replies.find("a", pending.request_id).context == "its context"
        pending.future.cancel()
        assert replies.find("a", pending.request_id) is None
