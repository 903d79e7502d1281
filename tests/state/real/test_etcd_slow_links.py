"""Large values cross a slow link to a real etcd with TLS once."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

import pytest

from tests.state.real.test_etcd import put, store
from tests.support.etcds import SecureEtcd, need_etcd
from tests.support.real_meshes import PATIENCE_S, in_loop
from zmesh.base.limits import DefaultTimeout
from zmesh.errors import MinorityPartition, PeerLost
from zmesh.state.protocol.kv_store import Get

pytestmark = pytest.mark.system
BYTES_PER_S = 500_000
VALUE = bytes(300_000)
ENCODED_BYTES = len(VALUE) * 4 / 3  # etcd's gateway uses base64
TIMEOUT_S = DefaultTimeout(4.0)  # Each burst takes longer.
ATTEMPT_S = 2.0  # Each request of a burst takes longer.


class SlowDirection:
    """One direction of a link, which all connections share."""

    def __init__(self):
        self.carried_bytes = 0
        self._lock = asyncio.Lock()

    async def carry(self, reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(16384):
                async with self._lock:
                    await asyncio.sleep(len(data) / BYTES_PER_S)
                self.carried_bytes += len(data)
                if not writer.is_closing():
                    writer.write(data)


@asynccontextmanager
async def slow_link(etcd, up, down):
    async def connect(reader, writer):
        from_etcd, to_etcd = await asyncio.open_connection("127.0.0.1", etcd.ports[0][0])
        await asyncio.gather(up.carry(reader, to_etcd), down.carry(from_etcd, writer))

    async with asyncio.TaskGroup() as tasks:
        server = await asyncio.start_server(lambda *streams: tasks.create_task(connect(*streams)), "127.0.0.1", 0)
        with closing(server):
            yield f"etcds://127.0.0.1:{server.sockets[0].getsockname()[1]}?cacert={etcd.certificate}"


@in_loop
async def test_bursts_of_large_writes_and_reads_are_sent_once_and_leases_survive(tmp_path):
    need_etcd()
    up = SlowDirection()
    down = SlowDirection()
    with SecureEtcd(tmp_path / "etcd") as etcd:
        async with slow_link(etcd, up, down) as address, store(address, "slow", ATTEMPT_S) as client:
            lease = await client.grant(8.0, PATIENCE_S, lambda: None)
            await asyncio.gather(*(client.transact(put(key, VALUE), TIMEOUT_S) for key in "abcdef"))
            await asyncio.gather(*(client.read((Get(key),), TIMEOUT_S) for key in "abcdef"))
            assert client.is_held(lease)
    assert 6 < up.carried_bytes / ENCODED_BYTES < 6.9
    assert 6 < down.carried_bytes / ENCODED_BYTES < 6.9


@in_loop
async def test_a_burst_fails_together_if_etcd_is_stalled(tmp_path):
    need_etcd()
    with SecureEtcd(tmp_path / "etcd") as etcd:
        async with store(f"{etcd.address}?cacert={etcd.certificate}", "stalled") as client:
            await client.transact(put("session"), PATIENCE_S)
            etcd.pause(0)
            writes = [client.transact(put("key", bytes(10_000)), DefaultTimeout(1.0)) for _ in range(400)]
            outcomes = await asyncio.wait_for(asyncio.gather(*writes, return_exceptions=True), PATIENCE_S)
            assert all(isinstance(outcome, MinorityPartition) for outcome in outcomes)
            etcd.kill(0)


@in_loop
async def test_a_request_whose_answer_is_incomplete_gets_the_error_of_closing(monkeypatch):
    async def send_only_headers(reader, writer):
        with closing(writer), suppress(OSError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
            await reader.read()

    async with asyncio.TaskGroup() as tasks:
        server = await asyncio.start_server(
            lambda *streams: tasks.create_task(send_only_headers(*streams)), "127.0.0.1", 0
        )
        with closing(server):
            async with store(f"etcd://127.0.0.1:{server.sockets[0].getsockname()[1]}", "closing") as made:
                client = made.gateway
                post = client.post

                async def close_after_the_headers(*arguments):
                    response = await post(*arguments)
                    await client.close(PeerLost("this node has left the mesh"))
                    return response

                monkeypatch.setattr(client, "post", close_after_the_headers)
                with pytest.raises(PeerLost):
                    await client.renew_leases([1], PATIENCE_S)
