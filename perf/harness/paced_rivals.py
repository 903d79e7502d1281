"""The rivals' senders and receivers for ``paced.py``.

A subject stands for each receiving agent, and all sending agents share one connection. Events are encoded with msgspec,
and one wildcard subscription receives all topics. pyzmq and Zenoh use blocking calls.
"""

from __future__ import annotations

import os
import threading
from typing import Any

import msgspec
import zmq

from harness import baselines
from harness.compare_rivals import UNLIMITED, Zenoh, connect_to_nats
from harness.launcher import Channel, Job
from harness.paced import PAYLOAD, TRAFFIC, ArrivalLog, PacedEvent, obey_as_sender
from harness.servers import library

SUBJECT_BYTES = 12  # A pyzmq message starts with its subject, padded to this size.
NO_TIMEOUT = -1


class RivalTraffic:
    """The subjects and the encoding of a job's traffic."""

    def __init__(self, job: Job, separator: str = ".") -> None:
        traffic = TRAFFIC[job.pattern]
        self.uses_topics = traffic.uses_topics
        self.subjects = [f"paced{separator}{number}" for number in range(traffic.destinations)]
        self.subscriptions = [f"paced{separator}*"] if traffic.uses_topics else self.subjects
        self.log = ArrivalLog()
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(PacedEvent).decode

    def payload(self, run: int, number: int) -> bytes:
        if self.uses_topics:
            return self._encode(PacedEvent(run, number))
        return PAYLOAD.pack(run, number)

    def record(self, payload: bytes) -> None:
        if self.uses_topics:
            event = self._decode(payload)
            self.log.record(event.run, event.number)
        else:
            self.log.record(*PAYLOAD.unpack(payload))


async def pyzmq_receive(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job)

    def receive() -> None:
        with baselines.opened(zmq.SUB if traffic.uses_topics else zmq.PULL) as socket:
            socket.rcvtimeo = NO_TIMEOUT
            if traffic.uses_topics:
                socket.subscribe(b"paced.")
            baselines.bind(socket, job, channel)
            while True:
                traffic.record(socket.recv()[SUBJECT_BYTES:])

    threading.Thread(target=receive, daemon=True).start()
    await traffic.log.obey(channel)
    os._exit(0)  # The thread still uses its socket.


async def pyzmq_send(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job)
    prefixes = [subject.encode().ljust(SUBJECT_BYTES) for subject in traffic.subjects]
    with baselines.connected(zmq.PUB if traffic.uses_topics else zmq.PUSH, job) as socket:

        async def send(run: int, number: int) -> None:
            socket.send(prefixes[number % len(prefixes)] + traffic.payload(run, number))

        await obey_as_sender(channel, send, is_blocking=True)


async def nats_receive(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job)
    client = await connect_to_nats(job)

    async def handle(message: Any) -> None:
        traffic.record(message.data)

    for subject in traffic.subscriptions:
        await client.subscribe(subject, cb=handle, pending_msgs_limit=UNLIMITED, pending_bytes_limit=UNLIMITED)
    await client.flush()
    channel.tell(ready=1)
    await traffic.log.obey(channel)


async def nats_send(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job)
    subjects = traffic.subjects
    client = await connect_to_nats(job)
    await obey_as_sender(
        channel, lambda run, number: client.publish(subjects[number % len(subjects)], traffic.payload(run, number))
    )


async def zenoh_receive(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job, "/")
    zenoh = Zenoh(job)
    await zenoh.open()
    for key in traffic.subscriptions:
        zenoh.session.declare_subscriber(key, lambda sample: traffic.record(bytes(sample.payload)))
    channel.tell(address=zenoh.address, server_key=job.server_key)
    await traffic.log.obey(channel)
    zenoh.close()


async def zenoh_send(channel: Channel, job: Job) -> None:
    traffic = RivalTraffic(job, "/")
    zenoh = Zenoh(job)
    await zenoh.open()
    block = library("eclipse-zenoh", "zenoh").CongestionControl.BLOCK
    puts = [zenoh.session.declare_publisher(key, congestion_control=block).put for key in traffic.subjects]

    async def send(run: int, number: int) -> None:
        puts[number % len(puts)](traffic.payload(run, number))

    await obey_as_sender(channel, send, is_blocking=True)
    zenoh.close()
