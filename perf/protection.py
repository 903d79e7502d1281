"""Measures the cost of the audit log, of end-to-end encryption (sealing), and of encryption at rest.

Run: ``python perf/protection.py``.

The script calls each component directly, in one process. Each result is the median, minimum and maximum of five rounds.
On a busy machine, compare results only within one run.
"""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness.runner import run_script, script_parser, spread

from zmesh.base.model import now_ms
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.storage.rows import StoredSpan
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable
from zmesh.security import AuditEntry, AuditEvent
from zmesh.security.auditing.log import AuditLog
from zmesh.security.crypto.certificates import Verifier
from zmesh.security.crypto.sealing import Sealer
from zmesh.security.keystore import Keystore

ROUNDS = 5
ENTRIES = 20_000
SEALED = 500
STORED = 20_000


def show(what: str, unit: str, measure: Callable[[], float]) -> None:
    """Print the median, minimum and maximum of several rounds."""
    print(f"{what:58} {spread([measure() for _ in range(ROUNDS)]):>30} {unit}", flush=True)


def per_call(work: Callable[[], object], count: int) -> float:
    """Return the CPU time per call of ``work``, in microseconds."""
    begun = time.process_time()
    for _ in range(count):
        work()
    return (time.process_time() - begun) / count * 1e6


def audit(keystore: Keystore) -> None:
    def entry() -> AuditEntry:
        return AuditEntry(at_ms=now_ms(), event=AuditEvent.MEMBER_JOINED, node="desk", who="lamp", outcome="allowed")

    def note() -> float:
        """Measure only the caller's cost, by not starting the log's writer thread."""
        log = AuditLog(keystore.audit(), lambda trouble: None)
        return per_call(lambda: log.record(entry()), ENTRIES)

    def write() -> float:
        log, done = AuditLog(keystore.audit(), lambda trouble: None), threading.Event()
        for _ in range(ENTRIES // 4):
            log.record(entry())
        begun = time.perf_counter()
        log.start()
        log.call_with_end(lambda end: done.set())
        done.wait()
        log.close()
        return ENTRIES / 4 / (time.perf_counter() - begun)

    def verify() -> float:
        begun = time.perf_counter()
        return keystore.check_audit().last / (time.perf_counter() - begun)

    show("event-loop time per audit entry", "us", note)
    show("audit entries written", "per second", write)
    show("audit entries verified", "per second", verify)


def sealing(keystore: Keystore) -> None:
    lock = keystore.claim("desk", client=False, now_ms=now_ms())
    identity = lock.identity
    verifier = Verifier(identity.mesh_id, identity.authority_public)
    sealer = Sealer(lambda: identity, verifier, lambda name: identity.certificate, now_ms)
    for size in (100, 100_000):
        data = bytes(size)
        sealed = sealer.seal(data, ["desk"], "")
        seal, unseal = partial(sealer.seal, data, ["desk"], ""), partial(sealer.open, sealed, "")
        show(f"sealing {size:,} bytes (adds {len(sealed) - size})", "us", partial(per_call, seal, SEALED))
        show(f"unsealing {size:,} bytes", "us", partial(per_call, unseal, SEALED))
    lock.release()


def durable(directory: Path) -> float:
    """Return the durable messages written per second, in batches of 100."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{time.monotonic_ns()}.sqlite"
    journal = Journal(path, MESSAGES_FILE)
    table, done = OutboxTable(journal), threading.Event()
    begun, left = time.perf_counter(), STORED // 100

    def stored(_: None, error: Exception | None) -> None:
        nonlocal left
        left -= 1
        if not left:
            done.set()

    for first in range(1, STORED, 100):
        runs = [
            StoredSpan(9, 1, number, number, [7], 1, f"desk:{number:x}", 0, 0, [bytes(200)], 200)
            for number in range(first, first + 100)
        ]
        table.append(runs, stored)
    done.wait()
    rate = STORED / (time.perf_counter() - begun)
    journal.close()
    path.unlink()
    return rate


def main(argv: list[str]) -> int:
    script_parser(__doc__).parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as place:
        keystore = Keystore(Path(place), "lab")
        keystore.found(now_ms())
        audit(keystore)
        sealing(keystore)
        nodes = Path(place) / "lab" / "nodes" / "desk"
        show("durable messages in a plain journal", "per second", lambda: durable(nodes))
        keystore.encrypt()
        show("durable messages in an encrypted journal", "per second", lambda: durable(nodes))
    return 0


if __name__ == "__main__":
    run_script(main)
