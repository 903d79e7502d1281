"""Scenarios with a peer that accepts no data. They run side by side, in a network namespace of their own.

Each remote peer has its own loopback address, and a firewall rule that drops its packets stands for a power loss.
"""

import asyncio
import subprocess
import sys
import time
import traceback

import zmq
import zmq.asyncio

from zmesh import patterns

ANYWHERE = "tcp://127.0.0.1:*"
# Detection takes about 5 s. The rest is for a busy machine, and is far below the next limit, which is 60 s.
DETECTION_S = 15.0


def firewall(command):
    subprocess.run([sys.argv[1], command], check=True)


def power_off(host):
    firewall(f"add element ip power off {{ {host} }}")


def from_host(host, endpoint):
    return endpoint.replace("tcp://", f"tcp://{host}:0;")


async def connect(kind, endpoint, routing_id=None):
    socket = zmq.asyncio.Context.instance().socket(kind)
    if routing_id is not None:
        socket.routing_id = routing_id
    socket.rcvhwm = 10
    socket.rcvbuf = 65536
    monitor = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    if kind == zmq.SUB:
        socket.subscribe(b"")
    socket.connect(endpoint)
    await monitor.recv_multipart()
    socket.disable_monitor()
    await asyncio.sleep(1)
    return socket


async def until(condition):
    async with asyncio.timeout(DETECTION_S):
        while not condition():  # noqa: ASYNC110  # The counters have no event.
            await asyncio.sleep(0.05)


class BlackBox:
    async def start(self, host):
        self.publisher = zmq.asyncio.Context.instance().socket(zmq.XPUB)
        self.publisher.sndhwm = 0
        self.publisher.bind(ANYWHERE)
        self.reader = await patterns.AsyncBlackBoxReader(self.publisher.last_endpoint.decode(), ANYWHERE).__aenter__()
        await self.publisher.recv()
        self.worker = await connect(zmq.PULL, from_host(host, self.reader.endpoint("worker 0")))
        return self

    async def publish(self, count, size_bytes=10_000):
        for _ in range(count):
            await self.publisher.send_multipart([b"topic", bytes(size_bytes)])

    def dropped(self):
        return self.reader.dropped()["worker 0"]


async def receive(socket, count):
    async with asyncio.timeout(DETECTION_S):
        for _ in range(count):
            await socket.recv_multipart()


async def paused_worker_keeps_its_queue(host, pause_s=8):
    box = await BlackBox().start(host)
    await box.publish(1000)
    await asyncio.sleep(pause_s)
    await receive(box.worker, 1000)
    await asyncio.sleep(1)
    box.worker.close()
    await asyncio.sleep(1)
    assert box.dropped() == 0


async def queue_of_a_crashed_worker_is_counted(host):
    box = await BlackBox().start(host)
    await box.publish(1000)
    await receive(box.worker, 100)
    await asyncio.sleep(1)
    box.worker.close()
    await until(lambda: 850 < box.dropped() <= 900)


async def replacement_gets_everything_after_a_power_loss(host):
    box = await BlackBox().start(host)
    await box.publish(5, 300)
    await receive(box.worker, 5)
    await asyncio.sleep(1)
    power_off(host)
    await box.publish(100, 1)
    await asyncio.sleep(1)
    replacement = await connect(zmq.PULL, box.reader.endpoint("worker 0"))
    await until(box.dropped)
    assert box.dropped() == 100, box.dropped()
    await box.publish(100)
    await receive(replacement, 100)


async def paused_worker_loses_its_power(host):
    box = await BlackBox().start(host)
    await box.publish(1000)
    await asyncio.sleep(1)
    power_off(host)
    with await connect(zmq.PULL, box.reader.endpoint("worker 0")):
        # Kernels before 6.15 need longer to send three probes.
        await asyncio.sleep(5)
        await until(lambda: box.dropped() > 900)


async def proxy_stops_using_a_dead_server(host):
    proxy = await patterns.AsyncRequestProxy(ANYWHERE, ANYWHERE).__aenter__()
    with await connect(zmq.ROUTER, from_host(host, proxy.endpoint("servers"))):
        live = await connect(zmq.ROUTER, proxy.endpoint("servers"))
        client = await connect(zmq.DEALER, proxy.endpoint("clients"))
        power_off(host)
        numbers = []
        async with asyncio.timeout(DETECTION_S):
            while numbers[-2:] != [b"1", b"2"]:
                await client.send(b"1")
                await client.send(b"2")
                while await live.poll(200):
                    numbers.append((await live.recv_multipart())[-1])


async def queue_gives_up_a_dead_worker_before_its_time_limit(host):
    queue = await patterns.AsyncParanoidPirateQueue(ANYWHERE, ANYWHERE).__aenter__()
    await lose_busy_worker(host, queue, queue.endpoint("clients"), [b"\x01"], [b"", b"task"])


async def broker_gives_up_a_dead_worker_before_its_time_limit(host):
    broker = await patterns.AsyncMajordomoBroker(ANYWHERE).__aenter__()
    await lose_busy_worker(
        host, broker, broker.endpoint(), [b"MDPW02", b"\x01", b"s"], [b"MDPC02", b"\x01", b"s", b"task"]
    )


async def lose_busy_worker(host, queue, clients, ready, request):
    client = await connect(zmq.DEALER, clients)
    await client.send_multipart(request)
    worker = await connect(zmq.DEALER, from_host(host, queue.endpoint()))
    await worker.send_multipart(ready)
    while (await worker.recv_multipart())[-1] != b"task":
        pass
    power_off(host)
    await until(lambda: queue.statistics().workers_lost)


async def freelance_client_leaves_a_dead_server(host):
    async def lose_power(frames):
        power_off(host)
        await spare.__aenter__()
        await spare.serve(lambda frames: b"spare")

    spare = patterns.AsyncFreelanceServer("tcp://127.0.0.1:5555")
    first = await patterns.AsyncFreelanceServer(f"tcp://{host}:*").__aenter__()
    serving = asyncio.create_task(first.serve(lose_power))
    endpoints = [first.endpoint(), "tcp://127.0.0.1:5555"]
    async with patterns.AsyncFreelanceClient(endpoints, timeout_s=DETECTION_S, tries=1) as client:
        assert await client.request(b"x") == [b"spare"]
    serving.cancel()


async def frozen_subscriber_is_disconnected_only_at_the_memory_limit(host):
    async def read_after_pause(count):
        # The blocking publisher is idle during the pause, so this tests its background thread.
        # A limit in messages replaces the one in bytes, which would keep the queue below the limit of this rule.
        publisher = patterns.SnailPublisher(ANYWHERE, options={zmq.SNDHWM: 10_000})
        with publisher, await connect(zmq.SUB, publisher.endpoint()) as subscriber:
            for number in range(count):
                publisher.publish(b"topic", frame)
                await asyncio.sleep(3 if number == 20 else 0)
            await asyncio.sleep(7)
            received = 0
            while received < 100 and await subscriber.poll(3000):
                await subscriber.recv_multipart(copy=False)
                received += 1
            return received

    frame = bytes(2**20)
    below, above = await asyncio.gather(read_after_pause(250), read_after_pause(300))
    assert above < below == 100, (above, below)


async def hub_does_not_wait_for_a_dead_peer_without_heartbeats(host):
    async with patterns.AsyncHub(ANYWHERE, bare_heartbeats=False, pulse=patterns.Pulse(0.2, 1)) as hub:
        with await connect(zmq.DEALER, hub.endpoint()) as paused:
            await paused.send(b"ready")
            paused_name = (await hub.receive()).name
            await hub.receive()
            for _ in range(1000):
                await hub.send(paused_name, bytes(10_000))
            with await connect(zmq.DEALER, from_host(host, hub.endpoint())) as robot:
                await robot.send(b"ready")
                name = (await hub.receive()).name
                await hub.receive()
                power_off(host)
                async with asyncio.timeout(DETECTION_S):
                    # This is more than the queues of ZeroMQ and of the kernel hold.
                    for _ in range(3500):
                        await hub.send(name, bytes(10_000))
                    assert await hub.receive() == patterns.PeerSilent(name)
                assert hub.peers() == [paused_name]
                firewall(f"delete element ip power off {{ {host} }}")
                async with asyncio.timeout(2 * DETECTION_S):
                    assert await hub.receive() == patterns.PeerJoined(name)
                await receive(robot, 3500)


async def restarted_peer_is_not_silent_because_of_its_old_connection(host):
    async with patterns.AsyncHub(ANYWHERE, bare_heartbeats=False, pulse=patterns.Pulse(0.2, 1)) as hub:
        with await connect(zmq.DEALER, from_host(host, hub.endpoint()), b"robot") as robot:
            await robot.send(b"ready")
            await hub.wait("robot")
            power_off(host)
            await hub.send("robot", b"move")
            await until(lambda: not hub.peers())
            with await connect(zmq.DEALER, hub.endpoint(), b"robot") as restarted:
                await restarted.send(b"ready")
                await hub.wait("robot")
                await asyncio.sleep(2)
                assert hub.peers() == ["robot"]


async def pause_has_no_time_limit(host):
    await paused_worker_keeps_its_queue(host, pause_s=65)


async def only_worker_keeps_its_queue_for_a_minute(host):
    box = await BlackBox().start(host)
    power_off(host)
    await box.publish(100)
    await asyncio.sleep(55)
    assert box.dropped() == 0
    await until(lambda: box.dropped() == 100)


SHORT_SCENARIOS = [
    paused_worker_keeps_its_queue,
    queue_of_a_crashed_worker_is_counted,
    replacement_gets_everything_after_a_power_loss,
    paused_worker_loses_its_power,
    proxy_stops_using_a_dead_server,
    queue_gives_up_a_dead_worker_before_its_time_limit,
    broker_gives_up_a_dead_worker_before_its_time_limit,
    freelance_client_leaves_a_dead_server,
    hub_does_not_wait_for_a_dead_peer_without_heartbeats,
    restarted_peer_is_not_silent_because_of_its_old_connection,
    frozen_subscriber_is_disconnected_only_at_the_memory_limit,
]
SCENARIOS = {"short": SHORT_SCENARIOS, "long": [pause_has_no_time_limit, only_worker_keeps_its_queue_for_a_minute]}


async def report(scenario, host):
    began_at = time.monotonic()
    outcome = "passed"
    try:
        await asyncio.wait_for(scenario(host), 100)
    except Exception:  # noqa: BLE001  # The test shows it, and the other scenarios continue.
        traceback.print_exc()
        outcome = "failed"
    print(f"{outcome} {scenario.__name__} after {time.monotonic() - began_at:.1f} s", flush=True)


async def main():
    firewall(
        "table ip power { set off { type ipv4_addr; }; "
        "chain input { type filter hook input priority 0; ip saddr @off drop; ip daddr @off drop; }; }"
    )
    await asyncio.gather(
        *(report(scenario, f"127.0.1.{number}") for number, scenario in enumerate(SCENARIOS[sys.argv[2]], 1))
    )


if __name__ == "__main__":
    asyncio.run(main())
