"""A real supervisor keeps its workers, their code and their drain state through repeated kills, deploys and drains."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.support.stateful import Steps
from tests.tools.programs import PATIENCE_S, config_of, run_via_node, slow, soon
from tests.tools.workers.applications import events, is_running, notes, supervisor, wait_until_gone, write_app

APP = """
@zmesh.function
async def held(context: zmesh.Context, name: str) -> bool:
    note(name)
    await until(name)
    return (await context.network.drain(0, node_id="desk")).work > 0

@zmesh.function(durable=True)
async def version() -> int:
    return VERSION
"""


class SupervisorModel:
    def __init__(self, steps, home, node, mesh, count, reloads):
        self.steps = steps
        self.home = home
        self.node = node
        self.mesh = mesh
        self.count = count
        self.reloads = reloads
        self.version = 1
        self.is_drained = False
        self.starts = count
        self.killed = []
        self.waiting_jobs = []

    def workers(self):
        """The name of each running worker, by process id."""
        started = events(self.node, "worker_started", self.starts)
        return {event["pid"]: event["node_id"] for event in started if is_running(event["pid"])}

    def wait_for_statuses(self):
        status = zmesh.NodeStatus.MAINTENANCE if self.is_drained else zmesh.NodeStatus.ACTIVE
        names = set(self.workers().values())
        soon(
            lambda: names <= {node.node_id for node in self.mesh.registry.nodes(status)},
            f"not all of {names} have the status {status.name}",
        )

    def check(self):
        workers = self.workers()
        assert len(workers) == self.count
        assert set(workers.values()) <= {f"desk/worker-{number + 1}" for number in range(self.count + 1)}
        assert len(events(self.node, "worker_started")) == self.starts
        assert [event["pid"] for event in events(self.node, "worker_exited")] == self.killed
        self.wait_for_statuses()
        self.waiting_jobs.append(self.mesh.remote("version").spawn())
        if self.is_drained:
            assert not any(job.status().starts for job in self.waiting_jobs)
            return
        while self.waiting_jobs:
            assert self.waiting_jobs.pop().result(PATIENCE_S) == self.version
        unreached = set(workers)

        def reaches_all():
            name, pid, version = self.mesh.remote("whoami", idempotent=True)()
            assert (name, version) == (workers[pid], self.version)
            unreached.discard(pid)
            return not unreached

        soon(reaches_all, "a worker gets no calls")
        soon(lambda: run_via_node("ready", home=self.home).returncode == 0, "the supervisor is not ready")

    def command(self, *words):
        ended = run_via_node(*words, "--timeout", str(PATIENCE_S), home=self.home)
        assert ended.returncode == 0, ended.stderr

    def kill(self):
        pid, name = self.steps.random.choice(sorted(self.workers().items(), key=lambda worker: worker[1]))
        self.steps.note(name)
        os.kill(pid, signal.SIGKILL)
        wait_until_gone(pid)
        self.killed.append(pid)
        self.starts += 1

    def deploy(self):
        """Half of the deploys first fail twice, with code that cannot be imported. The old workers then stay."""
        old = self.workers()
        for _ in range(self.steps.choose("failures", [0, 2])):
            seen = self.publish_code("raise OSError('broken')")
            self.node.expect(lambda event: event.get("kind") == "worker_restart_failed", seen)
            assert self.workers() == old
            self.check()
        self.version += 1
        self.publish_code(APP)
        self.starts += self.count
        for pid in old:
            self.node.event("worker_stopped", pid=pid)
            wait_until_gone(pid)

    def publish_code(self, source):
        """Returns the number of earlier events."""
        seen = len(self.node.events)
        write_app(self.home, source, self.version)
        if not self.reloads:
            self.node.signal(signal.SIGHUP)
        return seen

    def drain(self):
        """Drain during a call, which then asks the supervisor whether it is still waiting for a worker."""
        name = f"call-{len(notes(self.home))}"
        with ThreadPoolExecutor(1) as thread:
            call = thread.submit(self.mesh.remote("held"), name)
            try:
                soon(lambda: name in notes(self.home), "the call does not start")
                self.node.type("maintenance on")
                self.is_drained = True
                self.check()
            finally:
                (self.home / name).touch()
            assert call.result(), "the drain does not wait for the call"
        self.command("drain")

    def undrain_during_a_restart(self):
        # The workers that have started since the drain must also report that they have no work.
        self.command("drain")
        self.kill()
        self.undrain()

    def undrain(self):
        self.command("drain", "--end")
        self.is_drained = False


@pytest.mark.parametrize(("count", "restart", "seed"), [(1, "SIGHUP", 0), *slow((2, "SIGHUP", 1), (2, "reload", 2))])
def test_workers_match_the_model_after_each_kill_deploy_and_drain(tmp_path, count, restart, seed):
    reloads = restart == "reload"
    write_app(tmp_path, APP)
    with (
        Steps(seed) as steps,
        supervisor(tmp_path, count, *(["--reload"] if reloads else [])) as node,
        zmesh.connect(config_of(tmp_path, request_timeout_s=PATIENCE_S)) as mesh,
    ):
        node.event("banner")
        model = SupervisorModel(steps, tmp_path, node, mesh, count, reloads)
        model.check()
        # The first two drains reach the same processes. Each kind of restart then happens in both states.
        restarts = [model.kill, model.deploy]
        phases = [[model.drain], [model.undrain], [model.drain], restarts, [model.undrain_during_a_restart], restarts]
        for phase in phases:
            for event in steps.shuffled(*phase):
                event()
                model.check()
        node.signal(signal.SIGTERM)
        assert node.wait()[0] == 0
        assert model.workers() == {}
