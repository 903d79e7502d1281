"""A real machine is backed up and restored again and again. It always has exactly the data of the restored backup."""

import copy
import shutil
import signal
import zlib
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import count

import zmesh
from tests.support.stateful import Steps
from tests.tools.programs import PATIENCE_S, config_of, run_here, start_node
from zmesh.base.model import now_ms
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.security.keystore import MACHINE_NAME_FILE, Keystore
from zmesh.state.weak.tables import RESTORED, SHARDS_FILE, Shards

# The Raft store keeps small values in its log and snapshots, and larger ones separately.
SIZES = {"small": 40, "medium": 5000, "large": 300_000}
# The argument of a job can be larger than any key's value.
ARGUMENT_BYTES = 600_000
# Restores that are less than 72 minutes apart can repeat fencing tokens (docs/reference/files.md).
BETWEEN_RESTORES_MS = 72 * 60_000
SECRET = b"a secret in every value"


@zmesh.function(durable=True)
async def checksum(data: bytes) -> int:
    return zlib.crc32(data)


@dataclass
class Contents:
    """What the machine stores. The weak store and the Raft store get the same keys."""

    values: dict[str, bytes] = field(default_factory=dict)
    writes: int = 0
    checksum_by_job: dict[str, int] = field(default_factory=dict)


class MachineModel:
    def __init__(self, steps, directory, running, monkeypatch):
        self.monkeypatch = monkeypatch
        self.name = None
        self.steps = steps
        self.home = directory / "home"
        self.key = directory / "key"
        self.file_names = (directory / f"backup-{number}" for number in count())
        self.running = running
        self.contents = Contents()
        self.last_token = 0
        self.file_ids = set()

    def command(self, *words):
        ended = run_here("zmesh", *map(str, words), home=self.home)
        assert ended.returncode == 0, ended.stderr

    def start(self, *arguments):
        """Start the node, and compare its data with the model."""
        self.node = self.running.enter_context(start_node(self.home, *arguments))
        name = self.node.event("banner")["node_id"]
        assert self.name in (None, name)
        self.name = name
        self.mesh = self.running.enter_context(zmesh.connect(config_of(self.home, request_timeout_s=PATIENCE_S)))
        for name in SIZES:
            assert self.mesh.state.strong(f"strong.{name}").get() == self.contents.values.get(name)
            assert self.mesh.state.key(f"weak.{name}").get() == self.contents.values.get(name)
        assert self.mesh.state.counter("writes").value() == self.contents.writes
        assert {job.id for job in self.mesh.jobs.list()} == set(self.contents.checksum_by_job)

    def stop(self, signum):
        self.node.signal(signum)
        self.node.wait()
        self.running.close()

    def write(self):
        """Write or delete keys, and add a job and a durable message, which both keep waiting."""
        state = self.mesh.state
        for name, size in SIZES.items():
            keys = state.strong(f"strong.{name}"), state.key(f"weak.{name}")
            action = self.steps.choose(name, ["put", "put", "keep", "delete"])
            if action == "put":
                self.contents.values[name] = SECRET + self.steps.random.randbytes(size)
                for key in keys:
                    key.put(self.contents.values[name])
            elif action == "delete":
                self.contents.values.pop(name, None)
                for key in keys:
                    key.delete()
        data = SECRET + self.steps.random.randbytes(self.steps.choose("argument", [10, ARGUMENT_BYTES]))
        self.contents.checksum_by_job[self.mesh.remote(checksum).spawn(data).id] = zlib.crc32(data)
        self.mesh.send(77, SECRET, durable=True)
        state.counter("writes").add()
        self.contents.writes += 1
        with self.mesh.coordinator.lock("door", ttl_s=600, timeout_s=PATIENCE_S) as lock:
            assert lock.fencing_token > self.last_token
            self.last_token = lock.fencing_token

    def back_up(self):
        file = next(self.file_names)
        self.command("backup", file, "--timeout", PATIENCE_S)
        is_readable = SECRET in file.read_bytes()
        assert is_readable != self.key.exists()
        return file, copy.deepcopy(self.contents)

    def restore(self, backup):
        """The commands see a new host name after each restore, but the node must keep its first name."""
        file, contents = backup
        host_name = f"spare-{len(self.file_ids)}"
        self.monkeypatch.setattr("socket.gethostname", lambda: host_name)
        restored_ms = now_ms() + len(self.file_ids) * BETWEEN_RESTORES_MS
        self.monkeypatch.setattr("zmesh.state.backup.now_ms", lambda: restored_ms)
        shutil.rmtree(self.home / "default")
        self.command("restore", file, *(["--key", self.key] if self.key.exists() else []))
        self.contents = copy.deepcopy(contents)
        keystore = Keystore(self.home, "default")
        with StoredDeadLetters(keystore.journals()[self.name]) as messages:
            assert sum(messages.waiting().values()) == contents.writes
        # In a larger mesh, the new id keeps the node from reusing sequence numbers, and the marks keep its stale shards
        # out of quorums. A single machine shows them only in its file.
        with closing(Journal(keystore.state_files()[self.name].weak, SHARDS_FILE)) as journal:
            assert Shards(journal).incomplete == dict.fromkeys(range(SHARDS_FILE.parts), RESTORED)
            assert journal.journal_id not in self.file_ids
            self.file_ids.add(journal.journal_id)

    def encrypt(self):
        self.steps.note("encrypt")
        self.command("encrypt")
        shutil.copy(self.home / "default/storage.key", self.key)

    # -- the events, which all begin and end with a stopped node -------------------------------------------------------

    def restore_from_running_node(self):
        """The node is backed up twice, and continues to write after each backup. The older one is restored last."""
        self.start()
        self.write()
        backups = []
        for _ in range(2):
            backups.append(self.back_up())
            self.write()
        self.stop(signal.SIGKILL)
        self.restore(backups[1])
        self.write_and_crash()
        self.restore(backups[0])

    def restore_from_stopped_node(self):
        """The restored files are backed up and restored again before any node has opened them."""
        self.start()
        self.write()
        self.stop(signal.SIGTERM)
        # A home directory need not store the machine's name.
        (self.home / "default" / MACHINE_NAME_FILE).unlink()
        for _ in range(2):
            self.restore(self.back_up())

    def restore_from_killed_node_and_crash(self):
        self.write_and_crash()
        self.restore(self.back_up())
        self.write_and_crash()

    def write_and_crash(self):
        self.start()
        self.write()
        self.stop(signal.SIGKILL)


def test_machine_matches_the_model_after_each_restore(tmp_path, monkeypatch):
    with Steps(seed=0) as steps, ExitStack() as running:
        model = MachineModel(steps, tmp_path, running, monkeypatch)
        events = [
            model.restore_from_running_node,
            model.restore_from_stopped_node,
            model.restore_from_killed_node_and_crash,
        ]
        for event in steps.shuffled(*events):
            event()
        model.encrypt()
        for event in steps.shuffled(*events):
            event()
        model.start("--agent", "tests.node.files.test_backup_model:checksum")
        for job_id, expected in model.contents.checksum_by_job.items():
            assert model.mesh.remote(checksum).job(job_id).result(PATIENCE_S) == expected
