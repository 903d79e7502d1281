"""Nodes sign the audit logs of others, and remember what they have signed."""

from __future__ import annotations

from msgspec.structs import replace

import zmesh
from tests.security.real.test_revoked import incidents, machines, sees
from tests.support.real_meshes import PATIENCE_S, config, in_loop, node_of, until
from zmesh.node.admin.witness import ANSWER_BYTES, MAX_SIGNED, WITNESSES, SignedLogs
from zmesh.security.auditing.log import LogEnd
from zmesh.security.auditing.verify import Checkpoint


def signed_to(logs: SignedLogs, *numbers: int, log: str = "first", size: int = 700) -> None:
    for number in numbers:
        checkpoint = Checkpoint("mesh", "desk", log, number, f"hash {number}", "lamp", 0)
        logs.add("key", checkpoint, f"{log} {number}".encode().ljust(size))


def kept(logs: SignedLogs, key: str = "key") -> list[str]:
    return [proof.decode().strip() for proof in logs.proofs("desk", key)]


def test_the_newest_signature_is_kept_and_older_ones_ever_further_apart() -> None:
    logs = SignedLogs()
    signed_to(logs, *range(10, 1010, 10))
    numbers = [int(each.split()[1]) for each in kept(logs)]
    assert len(numbers) == MAX_SIGNED
    assert (numbers[0], numbers[-1]) == (10, 1000)
    assert numbers == sorted(numbers)


def test_a_log_that_has_grown_is_no_contradiction() -> None:
    logs = SignedLogs()
    signed_to(logs, 10, 20)
    assert logs.contradiction("desk", "key", LogEnd("first", 20, "hash 20")) is None
    assert logs.contradiction("desk", "key", LogEnd("first", 21, "any")) is None


def test_an_end_that_was_cut_off_changed_or_replaced_is_one() -> None:
    logs = SignedLogs()
    signed_to(logs, 10, 20)
    for end in (LogEnd("first", 19, "hash 19"), LogEnd("first", 20, "changed"), LogEnd("second", 500, "any")):
        found = logs.contradiction("desk", "key", end)
        assert found is not None
        assert found[0].number == 20
        assert logs.record_contradiction("desk", "key", end.log) is (end.number != 20)  # reported once for each log


def test_a_machine_that_was_reinstalled_may_begin_a_log() -> None:
    logs = SignedLogs()
    signed_to(logs, 10)
    assert logs.contradiction("desk", "another key", LogEnd("second", 1, "any")) is None
    assert kept(logs, "another key") == []


def test_an_answer_fits_into_one_record() -> None:
    logs = SignedLogs()
    for log in ("first", "second", "third"):
        signed_to(logs, *range(1, 7), log=log, size=2000)
    assert sum(map(len, logs.proofs("desk", "key"))) <= ANSWER_BYTES
    assert kept(logs)[-1] == "third 6"


END = LogEnd("ab" * 16, 20, "cd" * 32)


def witness_of(network):
    return node_of(network).auditor.integrity.witness_client


@in_loop
async def test_a_few_nodes_sign_a_log_and_not_again_at_once(tmp_path):
    async with machines(tmp_path, "desk", "lamp", "oven", "radio") as mesh:
        witness = witness_of(mesh["desk"])
        assert await witness.have_countersigned(END) == WITNESSES
        assert await witness.have_countersigned(replace(END, number=21)) == 0
        signed, asked = await witness.fetch_checkpoints("desk")
        assert ([each.number for each in signed], sorted(asked)) == ([20] * WITNESSES, ["lamp", "oven", "radio"])
        assert (await witness.fetch_checkpoints("lamp"))[0] == []


@in_loop
async def test_a_witness_refuses_an_earlier_end_even_after_a_restart_and_both_nodes_say_so(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk = mesh["desk"]
        assert await witness_of(desk).have_countersigned(END) == 1
        await mesh.stop("lamp")
        await until(lambda: not sees(desk, "lamp"), "it has left")
        lamp = await mesh.start("lamp")
        for node in (desk, lamp):
            await node.registry.wait_for_nodes(2, PATIENCE_S)
        for _ in range(2):
            assert await witness_of(desk).have_countersigned(replace(END, number=19)) == 0
        assert len(incidents(lamp, "audit_rewound")) == 1
        assert "lamp has countersigned entry 20" in incidents(desk, "audit_changed")[0]


@in_loop
async def test_a_cut_is_found_by_the_signature_for_a_program_that_has_ended(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        desk, (log,) = mesh["desk"], (tmp_path / "desk").glob("*/audit/*.jsonl")
        job = mesh.nodes["job"] = zmesh.AgentNetwork(config(tmp_path / "desk", "desk/job"))
        await job.join_network(desk.info().addresses)
        await job.registry.wait_for_nodes(3, PATIENCE_S)
        assert await node_of(job).auditor.integrity.checkpoint()
        await mesh.stop("job")
        await mesh.stop("desk")
        log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:2]))
        desk = await mesh.start("desk")
        await until(lambda: sees(desk, "lamp") and sees(mesh["lamp"], "desk"), "the witness is there")
        assert "lamp has countersigned" in str((await desk.check_audit_log()).problem)
        assert (await witness_of(desk).fetch_checkpoints("desk", log=END.log))[0] == [], "a machine was reinstalled"
