"""A real node backs off if the kernel reports a long run queue."""

from itertools import count

from tests.support.real_meshes import Mesh, in_loop, node_of, until


@in_loop
async def test_only_a_large_mesh_backs_off_and_its_event_loop_follows(home, monkeypatch):
    waits = zip(count(step=0.02), count())  # Two threads read this, which a generator would not allow.
    monkeypatch.setattr("zmesh.node.control.thread.run_queue_waits", lambda: next(waits))
    monkeypatch.setattr("zmesh.node.control.thread.runnable_threads_per_cpu", lambda: 50.0)
    monkeypatch.setattr("zmesh.node.control.dilated_clock.CROWD_HALF_LIFE_S", 0.01)
    async with Mesh(home) as mesh:
        timers = node_of(await mesh.node("a", preset="lan")).plane.runtime.timers
        await until(lambda: timers.slowdown > 1, "it has noticed the overload")
        assert timers.tick_s <= 0.2
        monkeypatch.setattr("zmesh.node.control.thread.MIN_NODES_TO_BACK_OFF", 1)
        await until(lambda: timers.tick_s > 1, "it backs off")
