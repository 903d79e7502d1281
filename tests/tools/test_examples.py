"""The examples are what a newcomer copies: each is run as its own first lines say."""

from __future__ import annotations

import asyncio
import itertools
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import (
    DEFAULT_TIMES,
    NEWER_PYTHON,
    PATIENCE_S,
    ROOT,
    UNBUFFERED,
    Event,
    Program,
    config_of,
    environment,
    example,
    run_here,
    soon,
)

SIMULATING_S = 4 * PATIENCE_S  # for what takes ten seconds of a processor


@pytest.mark.slow
def test_the_worker_answers_whoever_asks_by_capability(tmp_path: Path) -> None:
    with Program(example("worker", "work"), home=tmp_path, more=UNBUFFERED) as worker:
        worker.line("counts words")
        asked = subprocess.run(
            example("worker", "ask", "how many words are these"),
            env=environment(tmp_path),
            capture_output=True,
            text=True,
            check=False,
            timeout=PATIENCE_S,
        )
        assert asked.returncode == 0, asked.stderr
        assert "5 words, counted by process" in asked.stdout
        worker.signal(signal.SIGINT)
        worker.line("stopped with 0 questions unanswered")
        assert worker.wait()[0] == 0


@pytest.mark.slow
def test_a_listener_that_has_heard_enough_ends_the_story(tmp_path: Path) -> None:
    with Program(example("storyteller", "tell"), home=tmp_path, more=UNBUFFERED) as teller:
        teller.line("the storyteller is here")
        for count, heard in (("10", "heard 10 words"), ("950", "heard 950 words")):
            listened = subprocess.run(
                example("storyteller", "listen", count),
                env=environment(tmp_path),
                capture_output=True,
                text=True,
                check=False,
                timeout=PATIENCE_S,
            )
            assert listened.returncode == 0, listened.stderr
            lines = listened.stdout.splitlines()
            assert lines[-1] == heard
            assert "[0%] clearing the throat" in lines
            words = [line for line in lines[:-1] if not line.startswith("[")]
            assert words[:5] == ["once", "upon", "a", "time", "there"]
            assert len(words) == int(count)
            if count == "10":
                teller.line("the listener left after")
            else:
                teller.line("told all 950 words")


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("bank", "vault"),
        ("chat", "alice"),
        ("elected_leader", "ann"),
        ("fast_sender",),
        ("fenced_resource", "write", "ann"),
        ("shared_counter", "count", "1000000"),
        ("storyteller", "listen"),
        ("worker", "ask", "hi"),
        ("work_queue/work_queue", "worker", "2"),
    ],
    ids=lambda words: words[0],
)
def test_an_example_ends_at_ctrl_c_without_complaint(words: tuple[str, ...], tmp_path: Path) -> None:
    with Program(example(*words), home=tmp_path) as program:
        program.wait_until(lambda: any(tmp_path.glob("default/nodes/*")), "it has no node")
        program.signal(signal.SIGINT)
        assert program.wait() == (0, "")


@pytest.mark.slow
def test_an_example_says_in_a_line_what_is_wrong(tmp_path: Path) -> None:
    with Program(example("worker", "work"), home=tmp_path, more={"ZMESH_MDNS": "maybe"}) as program:
        assert program.wait() == (1, "ZMESH_MDNS is 'maybe', but must be true or false\n")


@pytest.mark.slow
def test_the_chat_reaches_everybody_in_it(tmp_path: Path) -> None:
    with (
        Program(example("chat", "alice"), home=tmp_path, more=UNBUFFERED) as alice,
        Program(example("chat", "bob"), home=tmp_path, more=UNBUFFERED) as bob,
    ):
        for program in (alice, bob):
            program.line("hello ")
            program.line("is here")
        alice.write_until("good morning", bob, "alice: good morning")
        bob.write_until("likewise", alice, "bob: likewise")


@pytest.mark.slow
def test_the_pool_spares_the_slow_worker_and_loses_nothing_with_one(tmp_path: Path) -> None:
    with Program(example("worker_pool"), home=tmp_path, more=UNBUFFERED) as pool:
        assert "1: 20, 2: 20, 3: 20, 4: 20" in pool.line("each in turn")
        spared = int(re.findall(r" 1: (\d+)", pool.line("by what is outstanding"))[0])
        assert spared <= 22, "a quarter of 80, where the machine is so busy that all are slow; one or two else"
        pool.line("in turn, with hedges")
        assert "40 of 40 answered" in pool.line("a worker was closed")
        assert "30 of 30 jobs taken" in (jobs := pool.line("a queue of a group"))
        assert jobs.endswith("30 seen")
        assert pool.wait()[0] == 0


@pytest.mark.slow
def test_sensors_are_watched_by_a_pattern_with_their_last_values(tmp_path: Path) -> None:
    assert run_here("zmesh", "init", home=tmp_path).returncode == 0
    with Program(example("sensors", "measure"), home=tmp_path, more=UNBUFFERED) as sensors:
        sensors.line("measuring: sensors.hall.temp, sensors.roof.temp, sensors.hall.humidity")
        with Program(example("sensors", "watch", "sensors.*.temp"), home=tmp_path, more=UNBUFFERED) as watcher:
            assert watcher.line("sensors.hall.temp").endswith("(retained)")
            assert watcher.line("sensors.roof.temp").endswith("(retained)")
            watcher.expect(lambda e: "hall.temp" in e.get("text", "") and "retained" not in e["text"])
            watcher.signal(signal.SIGINT)
            assert watcher.wait() == (0, "")
        sensors.signal(signal.SIGINT)
        assert sensors.wait() == (0, "")


@pytest.mark.slow
def test_a_slow_viewer_skips_the_pictures_of_the_camera_and_hears_the_stop(tmp_path: Path) -> None:
    with Program(example("camera", "film"), home=tmp_path, more=UNBUFFERED) as camera:
        camera.line("filming")
        with Program(example("camera", "watch", "0.2"), home=tmp_path, more=UNBUFFERED) as viewer:
            first = int(viewer.line("picture ").split()[1].rstrip(":"))
            line = viewer.expect(lambda e: e.get("text", "").startswith("picture") and f" {first}:" not in e["text"])
            second = int(line["text"].split()[1].rstrip(":"))
            assert second > first + 1
            assert f"the stripe is at {second % 1280}," in line["text"]
            with Program(example("camera", "stop"), home=tmp_path) as stop:
                assert stop.wait() == (0, "")
            viewer.line("stopped")
            assert viewer.wait() == (0, "")
        camera.signal(signal.SIGINT)
        assert camera.wait() == (0, "")


@pytest.mark.slow
def test_the_fast_sender_loses_nothing(tmp_path: Path) -> None:
    buffered = {"PYTHONUNBUFFERED": ""}  # else a line and its end are two writes, and its two processes mix them
    with Program(example("fast_sender", "50_000"), home=tmp_path, more=buffered) as sender:
        assert sender.line("received all") == "received all 50,000 messages"
        assert sender.line("a second").startswith("sent 50,000 messages, encrypted and acknowledged")
        assert sender.wait()[0] == 0


@pytest.mark.slow
@pytest.mark.computes
def test_a_seed_finds_the_bug_and_the_cure_helps(tmp_path: Path) -> None:
    done = subprocess.run(
        example("found_by_a_seed"),
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        check=False,
        timeout=SIMULATING_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "clog of n" in done.stdout
    assert done.stdout.splitlines()[-1] == "with fencing tokens, 200 seeds hold"


@pytest.mark.slow
def test_the_work_queue_runs_for_real_too(tmp_path: Path) -> None:
    script = str(Path("work_queue") / "work_queue")
    with (
        Program(example(script, "worker", "2"), home=tmp_path, more=UNBUFFERED) as worker,
        Program(example(script, "queue", "3"), home=tmp_path, more=UNBUFFERED),
    ):
        for number in range(3):
            worker.line(f"worker 2 does job {number}")


async def _store_has_a_leader(home: Path) -> None:
    """Wait until the machine's replica is running."""
    async with zmesh.AgentNetwork(config_of(home, client=True)) as network:
        await network.registry.wait_for_nodes(2, PATIENCE_S)
        loop = asyncio.get_running_loop()

        def are_there() -> bool:
            status = asyncio.run_coroutine_threadsafe(network.state.strong_status(), loop).result()
            return bool(status.leader)

        await asyncio.to_thread(soon, are_there, "the store does not get a leader")


@pytest.mark.slow
def test_workers_count_together_and_lose_nothing(tmp_path: Path) -> None:
    with Program(example("shared_counter", "watch"), home=tmp_path, more=UNBUFFERED) as watch:
        watch.line("jobs done: 0")
        workers = [Program(example("shared_counter", "count", "600"), home=tmp_path, more=UNBUFFERED) for _ in range(2)]
        for worker in workers:
            with worker:
                worker.line("counted 600 jobs")
                assert worker.wait()[0] == 0
        watch.line("jobs done: 1,200")


def token_in(event: Event) -> int:
    """The token with which a writer holds the lock, or the guard accepts a write; 0 for other lines."""
    found = re.search(r", token (\d+)$", event["text"])
    return int(found[1]) if found else 0


def stop_the_holder(guard: Program, writers: dict[str, Program]) -> int | None:
    """Stop the holder until the other one has written. Its token, if it was stopped between its look and its write."""
    held, name, since = max(
        (token_in(event), name, at) for name, writer in writers.items() for at, event in enumerate(writer.events)
    )
    holder, (other,) = writers[name], writers.keys() - {name}
    holder.signal(signal.SIGSTOP)
    writers[other].expect(lambda event: token_in(event) > held)
    guard.expect(lambda event: event["text"].startswith(f"{other} was here") and token_in(event) > held)
    holder.signal(signal.SIGCONT)
    after = holder.expect(lambda event: re.search("was refused|has lost the lock", event["text"]) is not None, since)
    holder.expect(lambda event: "has lost the lock" in event["text"], since)
    accepted = [token for token in map(token_in, guard.events) if token]
    assert accepted == sorted(accepted)
    return held if "was refused" in after["text"] else None


@pytest.mark.slow
def test_a_holder_that_stood_still_is_refused(tmp_path: Path) -> None:
    with Program(example("fenced_resource", "guard"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as guard:
        guard.line("guarding the resource")
        with (
            Program(example("fenced_resource", "write", "ann"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as ann,
            Program(example("fenced_resource", "write", "bob"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as bob,
        ):
            guard.line(" was here")
            asyncio.run(_store_has_a_leader(tmp_path))
            deadline = time.monotonic() + PATIENCE_S
            # A holder that is stopped while it waits for the guard's answer looks at the lock next, and does not write.
            while (held := stop_the_holder(guard, {"ann": ann, "bob": bob})) is None:
                assert time.monotonic() < deadline, "no write is refused"
            guard.line(f"token {held} is old")


@pytest.mark.slow
def test_another_leads_when_the_leader_is_killed(tmp_path: Path) -> None:
    with Program(example("elected_leader", "ann"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as ann:
        ann.line("ann leads")
        with (
            Program(example("elected_leader"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as watch,
            Program(example("elected_leader", "bob"), home=tmp_path, more=UNBUFFERED | DEFAULT_TIMES) as bob,
        ):
            watch.line("led by ann")
            bob.line("bob is there")
            asyncio.run(_store_has_a_leader(tmp_path))
            ann.signal(signal.SIGKILL)
            bob.line("bob leads")
            watch.line("led by bob")


class Bank:
    """The two programs of the bank, and what the teller has accepted."""

    UNANSWERED = 1_000_000_000  # an amount of which nobody knows whether it was accepted: more than all others together

    def __init__(self, home: Path) -> None:
        self.home = home
        self.accepted = 0
        self._amounts = iter(random.Random(1).sample(range(1, 1_000_000), 200))

    def start(self, role: str) -> Program:
        """A process that is killed at the end of its ``with``."""
        return Program(example("bank", role), home=self.home, more=UNBUFFERED)

    def deposit(self, teller: Program, times: int) -> None:
        """Have some amounts accepted, all of them different."""
        for amount in itertools.islice(self._amounts, times):
            teller.write(str(amount))
            teller.expect(lambda event, said=f"accepted {amount}": event.get("text") == said)
            self.accepted += amount

    def wait_until_all_is_there(self, vault: Program) -> None:
        """Messages of one teller come in order: when the last is in the balance, so is each before it."""
        vault.expect(lambda event: balance_in(event.get("text", "")) == self.accepted)


def balance_in(line: str) -> int:
    """What the vault says, without what nobody knows of; -1 for other lines."""
    return int(line.split()[1].rstrip(";")) % Bank.UNANSWERED if line.startswith("balance ") else -1


@pytest.mark.slow
def test_the_bank_has_each_deposit_once_whatever_is_killed(tmp_path: Path) -> None:
    bank = Bank(tmp_path)
    with bank.start("teller") as teller:
        bank.deposit(teller, 3)  # with no vault there; then it is killed
    with bank.start("vault") as vault:
        for handled in (1, 8, 20):
            with bank.start("teller") as teller:
                bank.deposit(teller, 10)
                vault.expect(lambda _, wanted=handled: len(vault.events) > wanted)
                teller.write(str(bank.UNANSWERED))  # and it is killed
    with bank.start("teller") as teller:
        for handled in (1, 3, 6):
            with bank.start("vault") as vault:
                bank.deposit(teller, 5)
                vault.expect(lambda _, wanted=handled: len(vault.events) > wanted)  # in the midst of its work
            bank.deposit(teller, 5)
        for _ in range(2):
            with bank.start("vault") as vault:
                bank.deposit(teller, 1)
                bank.wait_until_all_is_there(vault)


NO_OTHER_PLUGINS = [
    f"-pno:{name}" for name in ("hypothesispytest", "anyio", "xdist", "xdist.looponfail")
]  # slow to load


def outcome_of(
    project: Path, tmp_path: Path, *arguments: str, python: str | Path = sys.executable
) -> subprocess.CompletedProcess[str]:
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", *NO_OTHER_PLUGINS, *arguments]
    return subprocess.run(
        command,
        cwd=project,
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        check=False,
        timeout=SIMULATING_S,
    )


@pytest.mark.slow
@pytest.mark.computes
def test_the_work_queue_loses_a_job_by_one_seed_and_none_once_it_is_put_right(tmp_path: Path) -> None:
    project = ROOT / "examples" / "work_queue"
    found = outcome_of(project, tmp_path, "-x", "-k", "HastyQueue")
    assert found.returncode == 1, found.stdout + found.stderr
    assert "every job is done is still false after 30.0 s" in found.stdout
    again = [line for line in found.stdout.splitlines() if line.startswith("again: pytest ")]
    assert again, found.stdout
    shown = outcome_of(project, tmp_path, *shlex.split(again[0].removeprefix("again: pytest ")))
    assert shown.returncode == 1, shown.stdout + shown.stderr
    assert "1 failed" in shown.stdout
    traces = [line for line in (found.stdout + shown.stdout).splitlines() if ", trace " in line]
    assert traces[0] == traces[-1], "the same seed is another run"
    seeds = ("--zmesh-seeds", "2", "--zmesh-first-seed", again[0].rpartition("--zmesh-first-seed ")[2].split()[0])
    held = outcome_of(project, tmp_path, "-k", "not HastyQueue", *seeds)
    assert held.returncode == 0, held.stdout + held.stderr
    assert "4 passed" in held.stdout


@pytest.mark.computes
@pytest.mark.system
@pytest.mark.skipif(NEWER_PYTHON is None, reason="`make test-all` installs it")
def test_a_newer_python_finds_the_same(tmp_path: Path) -> None:
    found = outcome_of(ROOT / "examples" / "work_queue", tmp_path, "-x", "-k", "HastyQueue", python=str(NEWER_PYTHON))
    assert "every job is done is still false after 30.0 s" in found.stdout


@pytest.mark.slow
def test_the_life_of_a_message_is_reported_to_its_end(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "examples" / "life_of_a_message.py")]
    ended = subprocess.run(command, env=environment(tmp_path), capture_output=True, text=True, timeout=PATIENCE_S)
    assert ended.returncode == 0, ended.stderr
    lines = ended.stdout.splitlines()
    assert lines[:3] == ["hello: sent", "hello: delivered", "hello: handled"]
    assert lines[5] == "nonsense: failed (handler_error: ValueError: what is this?)"
    assert lines[6].endswith("of 20 were refused")
    assert "why: failed, overflow" in lines
    assert "lost on lamp: 1 message(s), handler_error" in lines
