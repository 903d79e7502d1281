"""A backlog that is filled and read again and again behaves like a list of the newest unread messages."""

from collections import deque

import pytest
import zmq

from tests.support.stateful import Steps
from zmesh import MessageTooLarge
from zmesh.patterns.machine.connections.backlog import FRAME_OVERHEAD_BYTES, Backlog, BacklogOverflow

LIMIT_BYTES = 10 * FRAME_OVERHEAD_BYTES
# The frame lengths of each kind of message. None stands for a message that the socket refuses as too large.
SHAPES = [(0,), (1,), (FRAME_OVERHEAD_BYTES,), (0, 0, 0), (8, 120), (200,), (LIMIT_BYTES,), None]


class BacklogModel:
    def __init__(self, steps):
        self.steps = steps
        self.backlog = Backlog(LIMIT_BYTES)
        self.arrived = deque()
        self.unread = deque()
        self.dropped = 0

    def receive(self, _flags):
        if not self.arrived:
            raise zmq.Again
        message = self.arrived.popleft()
        if message is None:
            raise MessageTooLarge("too large")
        return message

    def unread_bytes(self):
        return sum(len(frame) + FRAME_OVERHEAD_BYTES for message in self.unread for frame in message or [b""])

    def fill(self):
        for _ in range(self.steps.choose("messages", [1, 2, 3, 8])):
            shape = self.steps.choose("frames", SHAPES)
            message = shape and [self.steps.random.randbytes(length) for length in shape]
            self.arrived.append(message)
            self.unread.append(message)
        while len(self.unread) > 1 and self.unread_bytes() > LIMIT_BYTES:
            self.unread.popleft()
            self.dropped += 1
        # One call has a time limit, which a busy machine can exceed.
        while self.arrived:
            self.backlog.fill(self.receive)

    def read_one(self):
        if self.dropped:
            with pytest.raises(BacklogOverflow) as overflow:
                self.backlog.pop()
            assert overflow.value.messages == self.dropped
            self.dropped = 0
        elif self.unread and self.unread[0] is None:
            with pytest.raises(MessageTooLarge):
                self.backlog.pop()
            self.unread.popleft()
        elif self.unread:
            assert self.backlog.pop() == self.unread.popleft()

    def read_all(self):
        while self.unread:
            self.read_one()


@pytest.mark.parametrize("seed", range(3))
def test_backlog_keeps_the_newest_unread_messages_and_counts_each_gap(seed):
    with Steps(seed) as steps:
        model = BacklogModel(steps)
        for event in steps.shuffled(model.fill, model.read_one, model.read_all, times=100):
            event()
            assert bool(model.backlog) == bool(model.unread)
