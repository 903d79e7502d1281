"""An object that only connects opens new sockets in a forked process, and the parent's keep working."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.patterns.peers import ROOT, free_endpoint_of_four

# A process of its own, because a fork of the test runner would inherit its threads.
PROGRAM = """
import asyncio, os, sys, threading, traceback, zmq
from zmesh import UsageError
from zmesh.patterns import *

AT, LIMITS = sys.argv[1], dict(timeout_s=60.0, tries=1)
entered, may_leave = threading.Event(), threading.Event()

def background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()

def echo(frames):
    if frames == [b"wait"]:
        entered.set()
        may_leave.wait()
    return frames

def queue():
    served = ParanoidPirateQueue(AT, "tcp://127.0.0.1:*")
    for _ in range(2):
        background(ParanoidPirateWorker(served.endpoint()).serve, echo)
    background(served.run)

def broker():
    background(MajordomoBroker(AT).run)
    for _ in range(2):
        background(MajordomoWorker(AT, "echo").serve, echo)

def in_child(check):
    child = os.fork()
    if not child:
        try:
            check()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0

def check(use, expected):
    def once():
        assert use() == expected
    once()
    in_child(lambda: (once(), in_child(once), once()))
    once()

def check_while_another_thread_waits(request):
    background(request, b"wait")
    entered.wait()
    def once():
        assert request(b"x") == [b"x"]
    in_child(once)
    may_leave.set()
    once()

def check_refused(use):
    try:
        use()
    except UsageError as error:
        assert "create it after the fork" in str(error)
    else:
        raise AssertionError

exec(sys.argv[2])
os._exit(0)
"""

CASES = {
    "lazy pirate": """
queue()
client = LazyPirateClient(AT, context=zmq.Context(), **LIMITS)
check(lambda: client.request(b"x"), [b"x"])
check_while_another_thread_waits(client.request)
""",
    "shared client": """
queue()
client = SharedClient(AT, **LIMITS)
check(lambda: client.request(b"x"), [b"x"])
check_while_another_thread_waits(client.request)
in_child(client.close)
""",
    "majordomo": """
broker()
client = MajordomoClient(AT, **LIMITS)
check(lambda: client.request("echo", b"x"), [b"x"])
check_while_another_thread_waits(lambda frame: client.request("echo", frame))
""",
    "freelance": """
background(FreelanceServer(AT).serve, echo)
client = FreelanceClient(AT, **LIMITS)
check(lambda: client.request(b"x"), [b"x"])
""",
    "transfer": """
background(TransferServer(AT).serve, lambda name, number: name if number < 2 else None)
client = TransferClient(AT, **LIMITS)
check(lambda: list(client.fetch(b"x")), [b"x", b"x"])
""",
    "clone": """
background(CloneServer(AT).run)
client = CloneClient(AT, timeout_s=60.0)
check(lambda: client.set(b"pid", b"%d" % os.getpid()) or client.get(b"pid") == b"%d" % os.getpid(), True)
""",
    "gap detection": """
publisher = NumberedPublisher(AT)
background(publisher.run)
subscriber = NumberedSubscriber(AT, from_first=True)
publisher.publish(b"topic", b"1")
assert subscriber.receive().value == b"1"
publisher.publish(b"topic", b"2")
def receive():
    assert subscriber.receive().value == b"2"
in_child(receive)
receive()
""",
    "asyncio": """
queue()
client = AsyncLazyPirateClient(AT, **LIMITS)
loop = asyncio.new_event_loop()
loop.run_until_complete(client.__aenter__())
def request(run):
    assert run(client.request(b"x")) == [b"x"]
request(loop.run_until_complete)
in_child(lambda: request(asyncio.run))
request(loop.run_until_complete)
""",
    "closed in the child": """
queue()
client = LazyPirateClient(AT, **LIMITS)
def close():
    client.close()
    try:
        client.request(b"x")
    except UsageError as error:
        assert "closed" in str(error)
    else:
        raise AssertionError
in_child(close)
assert client.request(b"x") == [b"x"]
""",
    "a server stays with the parent": """
server = FreelanceServer(AT)
in_child(lambda: check_refused(lambda: server.serve(echo)))
""",
    "a hub's unread events stay with the parent": """
hub = Hub(AT)
peer = HubPeer(AT, "rover")
hub.wait("rover", timeout_s=60.0)
in_child(lambda: check_refused(hub.receive))
assert hub.receive() == PeerJoined("rover")
""",
    "an asyncio hub's unread events stay with the parent": """
run = asyncio.new_event_loop().run_until_complete
hub = run(AsyncHub(AT).__aenter__())
peer = HubPeer(AT, "rover")
run(hub.wait("rover", timeout_s=60.0))
in_child(lambda: check_refused(lambda: asyncio.run(hub.receive())))
assert run(hub.receive()) == PeerJoined("rover")
""",
    "a listening subscriber's unread messages stay with the parent": """
run = asyncio.new_event_loop().run_until_complete
context = zmq.Context()
subscriber = run(AsyncPlainSubscriber("inproc://feed", bind=True, context=context).__aenter__())
publisher = context.socket(zmq.XPUB)
publisher.connect("inproc://feed")
while not publisher.poll(0):
    run(asyncio.sleep(0.01))
publisher.send(b"1")
publisher.send(b"2")
assert run(subscriber.receive()) == [b"1"]
in_child(lambda: check_refused(lambda: asyncio.run(subscriber.receive())))
assert run(subscriber.receive()) == [b"2"]
""",
}


@pytest.mark.parametrize("case", CASES)
def test_a_client_reopens_after_a_fork(case: str) -> None:
    command = [sys.executable, "-c", PROGRAM, free_endpoint_of_four(), CASES[case]]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, cwd=ROOT)
    assert done.returncode == 0, done.stderr
