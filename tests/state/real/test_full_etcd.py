"""Jobs on a real etcd with TLS that reaches its quota."""

import asyncio
import ssl
from contextlib import suppress

import pytest

import zmesh
from tests.state.test_budget import Note, problems, status_report
from tests.support.etcds import Etcd, SecureEtcd, administer, need_etcd
from tests.support.real_meshes import PATIENCE_S, config, run, until


async def add_revision(etcd):
    await administer(etcd, "kv/put", {"key": b"other", "value": bytes(50_000)})


async def make_room(etcd):
    header = (await administer(etcd, "maintenance/status", {}))["header"]
    await administer(etcd, "kv/compaction", {"revision": header["revision"], "physical": True})
    await administer(etcd, "maintenance/defragment", {})
    for alarm in (await administer(etcd, "maintenance/alarm", {})).get("alarms", ()):
        await administer(etcd, "maintenance/alarm", {"action": "DEACTIVATE", **alarm})


@pytest.mark.system
def test_etcd_refuses_new_jobs_before_it_is_full_and_then_makes_running_jobs_wait(tmp_path):
    charges = []
    may_end = asyncio.Event()

    async def charge(order: int) -> None:
        charges.append(order)
        await may_end.wait()

    @zmesh.function(durable=True)
    async def checkout(context: zmesh.Context, order: int, attachment: bytes = b"") -> None:
        await context.step(charge, order)

    async def main(etcd):
        address = f"{etcd.address}?cacert={etcd.certificate}"
        async with zmesh.AgentNetwork(config(tmp_path / "home", "desk", strong=address)) as node:
            await node.serve(checkout)
            jobs = [await node.remote(checkout).spawn(order) for order in range(3)]
            await until(lambda: len(charges) == 3, "all steps run")
            assert (await status_report(node)).fields["usage"]["limit_bytes"] == 3_600_000

            while not (await node.state.strong_usage()).is_nearly_full:
                await add_revision(etcd)
                # Hashing commits etcd's pending writes, which its size would not include yet.
                await administer(etcd, "maintenance/hash", {})
            assert "etcdctl compact" in problems(node)["store_full"]
            spawns = [node.remote(checkout, delay_s=1000).spawn(9, bytes(400_000)) for _ in range(2)]
            admitted, refused = await asyncio.gather(*spawns, return_exceptions=True)
            assert isinstance(refused, zmesh.BacklogFull)
            assert await admitted.cancel()

            with suppress(AssertionError):
                while True:
                    await add_revision(etcd)
            may_end.set()
            await until(lambda: "etcd is full" in problems(node).get("jobs_stalled", ""), "the jobs wait")
            await node.state.strong_usage()
            with pytest.raises(zmesh.BacklogFull, match=r"the etcd store uses .* alarm disarm"):
                await node.remote(checkout).spawn(9)

            await make_room(etcd)
            for job in jobs:
                await job.result(PATIENCE_S)
            assert sorted(charges) == [0, 1, 2]
            await until(lambda: not problems(node).keys() & {"store_full", "jobs_stalled"}, "the problems end")

    need_etcd()
    with SecureEtcd(tmp_path / "etcd", "--auto-tls", "--quota-backend-bytes=4000000") as etcd:
        etcd.tls = ssl.create_default_context(cafile=etcd.certificate)
        run(main(etcd))


def test_overwrites_stop_before_their_history_fills_etcd(tmp_path):
    async def overwrite_forever(key):
        while True:
            await key.put(bytes(100_000))

    async def main(etcd):
        async with zmesh.AgentNetwork(config(tmp_path / "home", "desk", strong=etcd.address)) as node:
            await node.serve(Note)
            resize = node.remote(Note.resize, key="note")
            await resize(500_000)
            key = node.state.strong("key")
            for write in overwrite_forever(key), resize(400_000):
                with pytest.raises(zmesh.MinorityPartition, match=r"the etcd store uses .* etcdctl compact"):
                    await write
            async with node.coordinator.lock("door"):
                assert await key.delete()
            await make_room(etcd)
            await resize(400_000)

    need_etcd()
    with Etcd(tmp_path / "etcd", 1, "--quota-backend-bytes=16000000") as etcd:
        run(main(etcd))
