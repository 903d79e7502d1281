"""``zmesh doctor`` finds each fault that is staged here, and says what to do."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from perf.harness.servers import node_port
from tests.support.namespaces import MachineFactory
from tests.tools.programs import (
    DEFAULT_TIMES,
    PATIENCE_S,
    Event,
    command,
    environment,
    node_here,
    run_here,
    run_via_node,
    start_node,
)
from zmesh import Incident
from zmesh.base.incidents import RevocationIncident, Shortage, lateness_cause
from zmesh.node.admin import stall_detection
from zmesh.security.crypto.certificates import why_revoked
from zmesh.security.protocol.rulings import Ruling, Standing
from zmesh.tools.commands.doctor import merge_lost_voters
from zmesh.tools.commands.findings import Finding, incident_finding, latest_incidents


def findings(output: bytes) -> dict[str, tuple[bool, str | None]]:
    found = [json.loads(line) for line in output.splitlines()]
    return {each["text"]: (each["ok"], each["advice"]) for each in found}


def advice_on(output: bytes, part: str) -> str:
    """The advice of the finding with these words, which must be a fault."""
    (found,) = [advice for text, (is_well, advice) in findings(output).items() if part in text and not is_well]
    return found or ""


def test_revocations_that_were_taken_back_are_no_fault() -> None:
    ruling = Ruling("", b"", 1, Standing.REVOKED, "lamp", "desk", 0, 0)
    revoked = [
        RevocationIncident(
            kind="revoked", reason=why_revoked(name, "lamp", ruling), source=name, count=1, machine="lamp"
        )
        for name in ("lamp", "lamp/2")
    ]
    reinstated = Incident(kind="reinstated", reason="", source="lamp", count=1)
    assert latest_incidents(revoked) == revoked
    assert latest_incidents([*revoked, reinstated]) == []


def test_who_has_found_others_has_no_fault_in_addresses_that_nobody_gave() -> None:
    given, remembered = (Incident(kind="seed_unanswered", reason="", source=name, count=1) for name in ("a", "b"))
    assert latest_incidents([given, remembered], configured=["a"]) == [given]
    assert latest_incidents([given, remembered], configured=None) == [given, remembered]


@pytest.mark.parametrize("reason", ["tcp://127.0.0.1:7650: no answer", "no answer"])
def test_the_source_of_an_incident_is_named_once(reason: str) -> None:
    silent = Incident(kind="seed_unanswered", reason=reason, source="tcp://127.0.0.1:7650", count=1)
    assert incident_finding(silent).text.partition(", ")[2] == "tcp://127.0.0.1:7650: no answer"


def test_a_discovery_service_that_never_responds_is_not_reported_as_working(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"etcd://127.0.0.1:{silent.getsockname()[1]}"
        with node_here(tmp_path, "--discover", url, more=DEFAULT_TIMES):
            found = findings(run_via_node("doctor", "--json", home=tmp_path).stdout)
    assert [is_well for text, (is_well, _) in found.items() if text.startswith(url)] in ([False], [None])


def about(kind: str, name: str, event: Event) -> bool:
    return event["event"] == kind and event["node"]["node_id"] == name


@pytest.fixture
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Of a node that is alone."""
    home = tmp_path_factory.mktemp("alone")
    with node_here(home, "--name", "desk"):
        yield home


def test_a_node_that_is_alone_says_what_to_ask_on_the_other_machine(home: Path) -> None:
    said = run_via_node("doctor", "--json", home=home).stdout
    assert advice_on(said, "has not found any other node").startswith(
        "on the other machine: zmesh doctor tcp://127.0.0.1:"
    )
    assert "without --listen tcp://127.0.0.1" in advice_on(said, "only programs on this machine")


@pytest.mark.slow
def test_a_program_that_has_ended_is_a_fault_only_if_it_did_not_say_so(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk", more=DEFAULT_TIMES) as desk:
        with (
            node_here(tmp_path, "--name", "ends", more=DEFAULT_TIMES) as ends,
            start_node(tmp_path, "--name", "dies", more=DEFAULT_TIMES) as dies,
        ):
            for name in ("ends", "dies"):
                desk.expect(partial(about, "node_joined", name))
            ends.stop()
            dies.signal(signal.SIGKILL)
            desk.expect(partial(about, "node_left", "ends"))
            desk.expect(partial(about, "node_died", "dies"))
        said = run_via_node("doctor", "--json", home=tmp_path).stdout
    faults = [text for text, (is_well, _) in findings(said).items() if not is_well]
    assert [text for text in faults if "ends" in text or "nothing is listening" in text] == []
    assert b"nothing is listening" in said
    assert "check that its machine is on and its node is running" in advice_on(said, "dies is disconnected")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "advice"),
    [(signal.SIGKILL, "its node is running"), (signal.SIGSTOP, "probably the CPUs of this node are overloaded")],
    ids=["killed", "silent"],
)
def test_overload_explains_a_silent_node_but_not_an_ended_one(tmp_path, monkeypatch, fault, advice) -> None:
    monkeypatch.setattr(stall_detection, "lateness_cause", lambda _own, peer: lateness_cause(Shortage.CPU, peer))
    with (
        node_here(tmp_path, "--name", "desk", more=DEFAULT_TIMES) as desk,
        start_node(tmp_path, "--name", "lamp", more=DEFAULT_TIMES) as lamp,
    ):
        desk.expect(partial(about, "node_joined", "lamp"))
        lamp.signal(fault)
        desk.expect(partial(about, "node_died", "lamp"))
        said = run_via_node("doctor", "--json", home=tmp_path).stdout
        if fault == signal.SIGSTOP:
            lamp.signal(signal.SIGKILL)
    assert advice in advice_on(said, "lamp is disconnected")


def test_lost_voters_and_the_store_that_needs_them_are_one_fault() -> None:
    voter = Finding(False, "b is disconnected", details=("nothing is listening",), missing=("b", "b/2"))
    other = Finding(False, "c is disconnected", missing=("c",))
    store = Finding(False, "the Raft store is unavailable")
    first, merged = merge_lost_voters([voter, other], store, {"b"})
    assert first == other
    assert merged.report().lines == [
        "!!  the Raft store is unavailable",
        "    - b is disconnected",
        "    - nothing is listening",
    ]
    well = Finding(True, "the Raft store is responding")
    assert merge_lost_voters([voter], well, {"b"}) == [voter, well]


def test_without_a_node_it_says_to_start_one(tmp_path: Path) -> None:
    said = run_here("zmesh", "doctor", "--json", home=tmp_path).stdout
    assert "start 'zmesh-node'" in advice_on(said, "no node of the mesh is running on this machine")


def test_a_node_that_is_there_answers_at_all_ports(home: Path, tmp_path: Path) -> None:
    member = json.loads(run_via_node("members", "--json", home=home).stdout.splitlines()[0])
    address = f"tcp://127.0.0.1:{member['port']}"
    said = run_here("zmesh", "doctor", address, "--json", home=tmp_path).stdout
    assert findings(said)[f"a node responds on all its ports at {address}"] == (True, None)


def test_a_node_of_another_mesh_has_to_be_joined(home: Path, tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "lamp") as lamp:
        (address,) = lamp.event("banner")["addresses"]
        for _ in range(2):  # asking leaves nothing behind that is taken for a further fault
            asked = run_via_node("doctor", address, "--json", home=home)
            assert "zmesh-node --join STRING" in advice_on(
                asked.stdout, f"the node at {address} belongs to another mesh"
            )
            assert [text for text in findings(asked.stdout) if "cannot join at" in text] == []


def test_the_exit_code_says_whether_there_are_faults(home: Path, tmp_path: Path) -> None:
    for asked in (run_via_node("doctor", home=home), run_here("zmesh", "doctor", home=tmp_path)):
        faults = asked.stdout.count(b"!!")
        assert faults
        assert (asked.returncode, asked.stderr.startswith(b"zmesh: %d fault" % faults)) == (1, True)


def test_a_port_where_nothing_listens(tmp_path: Path) -> None:
    said = run_here("zmesh", "doctor", f"tcp://127.0.0.1:{node_port()}", "--json", home=tmp_path).stdout
    assert "start 'zmesh-node' on that machine" in advice_on(said, "nothing is listening")


def test_a_port_of_another_program(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", node_port())) as server:  # the doctor tries the next three ports, too

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.sendall(b"SSH-2.0-OpenSSH_9.9\r\n")

        thread = threading.Thread(target=serve)
        thread.start()
        address = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        said = run_here("zmesh", "doctor", address, "--json", home=tmp_path).stdout
        thread.join()
    assert "check which port" in advice_on(said, "another program is listening")


def test_a_machine_that_swallows_what_is_sent_and_one_without_a_route(
    tmp_path: Path, namespaces: MachineFactory
) -> None:
    here, there = namespaces(2)
    there.run_ip("route", "add", "blackhole", f"{here.ipv4}/32")  # as a firewall that drops: no answer comes back
    done = subprocess.run(
        here.inside(command("zmesh", "doctor", f"tcp://{there.ipv4}:7650", "tcp://10.98.0.1:7650", "--json")),
        env=environment(tmp_path),
        capture_output=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert "firewall" in advice_on(done.stdout, "the connection attempt timed out")
    assert "check the address" in advice_on(done.stdout, "there is no route to this machine")


def test_what_is_no_address_is_refused(tmp_path: Path) -> None:
    assert run_here("zmesh", "doctor", "desk", home=tmp_path).returncode == 2
