"""Jobs with real processes, threads and an etcd: the examples, and the program of the manual."""

import asyncio
import json
import logging
import re
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.request

import pytest

import zmesh
from perf.harness.servers import free_port, node_port
from tests.functions.test_examples import worker
from tests.support.etcds import Etcd, need_etcd
from tests.support.jobs import until
from tests.support.real_meshes import config
from tests.tools.programs import PATIENCE_S, ROOT, Program, command, example, soon
from zmesh.node.clients.server import accepting_clients

# The agent loop, whose process is killed once within each step, and once after it.
DOOMED = """
import os, pathlib, signal, sys
sys.path.insert(0, {examples!r})
import zmesh
from agent_loop import support

def passes(point):
    log = pathlib.Path("points")
    is_new = point not in log.read_text().splitlines()
    with log.open("a") as file:
        print(point, file=file)
    if is_new:
        os.kill(os.getpid(), signal.SIGKILL)

async def step(context, work, *arguments, step=zmesh.Context.step):
    name = f"{{work.__name__}} {{arguments}}"
    def doomed(*arguments):
        passes(f"in {{name}}")
        return work(*arguments)
    doomed.__name__, doomed.__wrapped__ = work.__name__, work
    result = await step(context, doomed, *arguments)
    passes(f"after {{name}}")
    return result

async def ask(context, *question, ask=zmesh.Context.input):
    answer = await ask(context, *question)
    passes("after the answer")
    return answer

zmesh.Context.step, zmesh.Context.input = step, ask
"""


def node(home, *words):
    return Program(command("zmesh-node", "--json", "--listen", f"tcp://127.0.0.1:{node_port()}", *words), home=home)


@pytest.mark.slow
def test_the_agent_loop_is_killed_at_every_step_and_repeats_no_recorded_one(tmp_path):
    (tmp_path / "doomed.py").write_text(DOOMED.format(examples=str(ROOT / "examples")))
    (tmp_path / "points").touch()
    with node(tmp_path, "--voter") as store:
        store.event("banner")
        with Program(example("agent_loop"), home=tmp_path) as person:
            person.write("y")
            for _ in range(11):
                with node(tmp_path, "--no-voter", "--agent", "doomed:support") as doomed:
                    assert doomed.wait()[0] == -signal.SIGKILL
            with node(tmp_path, "--no-voter", "--agent", "doomed:support"):
                assert re.fullmatch(
                    r"Refund 30 EUR for order-7\? \[y/N\] Closed: refunded 30 EUR for order-7 \(payment \w{8}\)",
                    person.line("Closed").strip(),
                )
    runs = [line for line in (tmp_path / "points").read_text().splitlines() if line.startswith("in ")]
    assert [line.split()[1] for line in runs[::2]] == ["think", "look_up", "think", "refund", "think"]
    assert runs[::2] == runs[1::2]  # once killed within, once whole, and with the same key


@pytest.mark.slow
def test_a_job_of_the_web_application_outlives_its_server_and_waits_for_a_worker(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    serve = [sys.executable, "-m", "gunicorn", "--chdir", str(ROOT / "examples"), "--bind", address, "web_jobs:app"]

    def ask(path, form=None):
        try:
            answer = urllib.request.urlopen(f"http://{address}/reports{path}", form, PATIENCE_S)
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            return {"status": answer.status} | json.load(answer)

    with node(tmp_path, "--voter") as store:
        store.event("banner")
        with Program(serve, home=tmp_path) as site:
            site.error("Listening at")
            queued = ask("", b"topic=tides")
        assert (queued["state"], "no worker" in queued["text"]) == ("queued", True)
        with worker(tmp_path, "web_jobs.py"), Program(serve, home=tmp_path) as site:
            site.error("Listening at")
            report = soon(lambda: ask(f"/{queued['id']}").get("report"), "the job has not ended")
            assert report == "The causes of tides. The effects of tides. The future of tides."
            assert ask("/nothing")["status"] == 404


def test_a_plain_job_that_waits_for_its_child_frees_its_slot_and_its_thread(tmp_path):
    @zmesh.function(durable=True, concurrency=1)
    def count(depth: int) -> int:
        if not depth:
            return 0
        with zmesh.connect() as mesh:
            return 1 + mesh.remote(count).spawn(depth - 1).result()

    async def main():
        async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
            await network.serve(count)
            return await (await network.remote(count).spawn(2)).result(PATIENCE_S)

    assert asyncio.run(main()) == 2


@pytest.mark.slow
@pytest.mark.parametrize("store", ["raft", pytest.param("etcd", marks=pytest.mark.system)])
def test_a_full_store_admits_the_blocking_clients_of_a_plain_function_that_a_job_calls(tmp_path, store):
    settings = {}

    def note(key: str) -> None:
        with zmesh.connect() as mesh:
            mesh.state.strong(key).put(b"")

    def note_attached(key: str) -> None:
        with zmesh.connect(config(tmp_path, None, **settings)) as mesh:
            mesh.state.strong(key).put(b"")

    @zmesh.function(durable=True)
    async def overflow(context: zmesh.Context) -> None:
        await context.step(bytes, 1200 * 1024)
        await context.input("Continue?", bool)
        await context.network.remote(note)("through the serving node")
        await asyncio.to_thread(note_attached, "through the socket for clients")

    async def main():
        network = zmesh.AgentNetwork(config(tmp_path, "a", store_limit_bytes=2**20, **settings))
        async with network, accepting_clients(network):
            await network.serve(note)
            await network.serve(overflow)
            job = await network.remote(overflow).spawn()
            await until(job, zmesh.JobState.ASKING)
            # etcd counts a write only after its next flush.
            async with asyncio.timeout(PATIENCE_S):
                while (await network.state.strong_usage()).used_bytes <= 2**20:
                    pass
            with pytest.raises(zmesh.HandlerFailed, match="StoreFull"):
                await network.remote(note)("call")
            await job.answer(True)
            await job.result(PATIENCE_S)

    if store == "raft":
        asyncio.run(main())
    else:
        need_etcd()
        with Etcd(tmp_path / "etcd") as etcd:
            settings["strong"] = etcd.address
            asyncio.run(main())


def test_an_exit_in_a_task_of_a_job_fails_only_that_job(tmp_path):
    async def leave() -> None:
        sys.exit(2)

    @zmesh.function(durable=True)
    async def gathers() -> None:
        await asyncio.gather(leave())

    async def main():
        async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
            await network.serve(gathers)
            with pytest.raises(zmesh.HandlerFailed, match=r"raised SystemExit\(2\)"):
                await (await network.remote(gathers).spawn()).result(PATIENCE_S)
            assert asyncio.get_running_loop().get_task_factory() is None

    zmesh.run(main())


def test_a_cancelled_plain_job_keeps_its_slot_until_its_thread_ends(tmp_path):
    began, may_end = threading.Semaphore(0), threading.Event()

    @zmesh.function(durable=True, concurrency=1)
    def slow(context: zmesh.Context) -> bool:
        began.release()
        was_free = may_end.is_set()
        may_end.wait(PATIENCE_S)
        with pytest.raises(zmesh.UsageError, match="async def"):
            context.step(print)
        return was_free

    async def main():
        async with zmesh.AgentNetwork(config(tmp_path, "a")) as network:
            await network.serve(slow)
            first = await network.remote(slow).spawn()
            assert await asyncio.to_thread(began.acquire, timeout=PATIENCE_S)
            await first.cancel()
            second = await network.remote(slow).spawn()
            for _ in range(5):  # each is a round trip to the store, in which the worker would claim it
                await network.state.strong("turn").put(b"")
            assert (await second.status()).state == "queued"
            may_end.set()
            assert await second.result(PATIENCE_S)

    asyncio.run(main())


def test_a_time_limit_shows_where_the_thread_of_that_job_is_stuck(tmp_path):
    may_end = threading.Event()

    def download():
        may_end.wait(PATIENCE_S)

    @zmesh.function(durable=True)
    def fetch(is_limited: bool) -> None:
        download() if is_limited else may_end.wait(PATIENCE_S)

    async def main():
        async with zmesh.AgentNetwork(config(tmp_path, "a")) as network, asyncio.timeout(PATIENCE_S):
            await network.serve(fetch)
            await network.remote(fetch).spawn(False)
            traceback = ""
            while "in download" not in traceback:  # on a busy machine, the thread may not have got there in time
                job = await network.remote(fetch, time_limit_s=0.2).spawn(True)
                await asyncio.gather(job.result(), return_exceptions=True)
                traceback = (await job.attempts())[0].traceback
            may_end.set()
            return traceback

    assert re.findall(r", in (\w+)", asyncio.run(main())) == ["fetch", "download"]


LOGGING = """
import asyncio, logging, pathlib, sys, zmesh
from tests.support.real_meshes import config

log = logging.getLogger("shop")

def redact(record):
    record.msg = record.msg.replace("secret", "***")
    return True

@zmesh.function(durable=True)
async def talk(context: zmesh.Context) -> None:
    log.info("below the level")
    await asyncio.to_thread(log.warning, "last resort")
    logging.basicConfig(format="%(funcName)s: %(message)s")
    logging.root.handlers[0].addFilter(redact)
    log.addFilter(lambda record: record.msg != "filtered")
    await context.step(in_thread)

def in_thread() -> None:
    logging.raiseExceptions = False
    log.warning("%d", "no number")
    log.warning("filtered")
    log.error("a secret", exc_info=OSError("cause"))

async def main():
    async with zmesh.AgentNetwork(config(pathlib.Path(sys.argv[1]), "a")) as network:
        await network.serve(talk)
        job = await network.remote(talk).spawn()
        await job.result()
        print([record.message for record in (await job.attempts())[0].log])

zmesh.run(main())
"""


@pytest.mark.slow
def test_a_log_follows_the_logging_configuration_and_does_not_change_it(tmp_path):
    words = [sys.executable, "-c", LOGGING, str(tmp_path)]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    assert done.stdout.strip() == str(["last resort", "a ***\nOSError: cause"])
    assert {"last resort", "in_thread: a ***"} <= set(done.stderr.splitlines())


@pytest.mark.system
def test_jobs_work_with_strong_keys_in_an_etcd(tmp_path):
    need_etcd()
    steps = []

    def square(number: int) -> int:
        steps.append(number)
        logging.getLogger("shop").warning("square %d", number)
        return number * number

    @zmesh.function(durable=True)
    async def total(context: zmesh.Context, count: int) -> int:
        squares = await asyncio.gather(*(context.step(square, number) for number in range(count)))
        return sum(squares) * await context.input("Factor?", int)

    async def main(address):
        async with zmesh.AgentNetwork(config(tmp_path, "a", strong=address)) as first:
            await first.serve(total)
            job, other = [await first.remote(total).spawn(count) for count in (130, 0)]
            async for status in job.watch():
                if status.question:
                    break
            assert await other.cancel()
        async with zmesh.AgentNetwork(config(tmp_path, "b", strong=address)) as second:
            job = second.remote(total).job(job.id)
            await job.answer(2)
            await second.serve(total)
            assert await job.result(PATIENCE_S) == 2 * sum(number * number for number in range(130))
            assert sorted(steps) == list(range(130))
            assert [(each.outcome, len(each.log)) for each in await job.attempts()] == [("moved", 100), ("done", 0)]
            assert [status.state for status in await second.jobs.list()] == ["cancelled", "done"]

    with Etcd(tmp_path / "etcd") as etcd:
        asyncio.run(main(etcd.address))
