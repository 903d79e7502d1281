"""Plain pyzmq with its default settings, with which the other cases are compared."""

import zmq
import zmq.asyncio

from tests.ordinary_day.harness import Case


def new_socket(kind):
    return zmq.asyncio.Context.instance().socket(kind)


async def receive_all(end, socket):
    end.ready()
    while True:
        await end.handle(await socket.recv())


async def publish(end):
    socket = new_socket(zmq.PUB)
    socket.bind(end.sender_endpoint)
    await end.send_all(socket.send)


async def subscribe(end):
    socket = new_socket(zmq.SUB)
    socket.subscribe(b"")
    monitor = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    socket.connect(end.sender_endpoint)
    await monitor.recv_multipart()
    await receive_all(end, socket)


async def push(end):
    socket = new_socket(zmq.PUSH)
    socket.connect(end.receiver_endpoint)
    await end.send_all(socket.send)


async def pull(end):
    socket = new_socket(zmq.PULL)
    socket.bind(end.receiver_endpoint)
    await receive_all(end, socket)


async def request(end):
    socket = new_socket(zmq.REQ)
    socket.connect(end.receiver_endpoint)

    async def ask(payload):
        await socket.send(payload)
        await socket.recv()

    await end.send_all(ask)


async def reply(end):
    socket = new_socket(zmq.REP)
    socket.bind(end.receiver_endpoint)
    end.ready()
    while True:
        await end.handle(await socket.recv())
        await socket.send(b"")


PUB_SUB = Case("PUB/SUB", publish, subscribe)
PUSH_PULL = Case("PUSH/PULL", push, pull)
REQ_REP = Case("REQ/REP", request, reply)

# A bare case runs only beside the cases that name it.
CASES = []
