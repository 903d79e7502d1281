"""Large values of jobs and actors on a real etcd with TLS."""

import pytest

from tests.coordinator.keyed.test_large_state import Frame
from tests.functions.jobs.test_large_values import edit
from tests.support.etcds import SecureEtcd, need_etcd
from tests.support.jobs import IMAGE, chunk_keys, until
from tests.support.real_meshes import Mesh, in_loop
from zmesh import JobState


@pytest.mark.system
@in_loop
async def test_values_above_the_request_limit_of_etcd_are_stored_and_freed(tmp_path):
    need_etcd()
    data = IMAGE * 2
    with SecureEtcd(tmp_path / "etcd") as etcd:
        async with Mesh(tmp_path / "mesh") as mesh:
            node = await mesh.node("desk", strong=f"{etcd.address}?cacert={etcd.certificate}")
            await node.serve(Frame)
            swap = node.remote(Frame.swap, key="hall")
            await swap(data)
            assert await swap(b"") == data
            assert await chunk_keys(node) == []
            await node.serve(edit)
            job = await node.remote(edit).spawn(data)
            await until(job, JobState.ASKING)
            await job.answer(data)
            assert await job.result() == data[::-1] + data
