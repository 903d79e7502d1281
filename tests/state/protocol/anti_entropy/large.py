"""Two large stores that differ in little: how much they say, and how long they compute, until they are the same.

python -m tests.state.protocol.anti_entropy.large 100000        # so many keys; docs/design/10-shared-state.md has the
result
"""

from __future__ import annotations

import sys
import time

from tests.state.protocol.anti_entropy.mesh import Mesh, everywhere
from zmesh.state.protocol.crdt import SHARDS, ItemKind, shard_of

DIFFERENT = 10


def _write(mesh: Mesh, name: str, key: str, value: bytes) -> None:
    mesh.shard(name, shard_of(key)).put(key, ItemKind.REGISTER, b"", value, 1)


def compare(keys: int) -> tuple[int, float]:
    """Bytes, and seconds of CPU of both."""
    mesh = Mesh(["a", "b"], everywhere("a", "b"))
    for number in range(keys):
        _write(mesh, "a", f"key/{number}", b"value")
    mesh.settle()
    mesh.cut("b")
    for number in range(DIFFERENT):
        _write(mesh, "ab"[number % 2], f"new/{number}", bytes(100))
    mesh.settle()
    before = time.process_time()
    mesh.sent_bytes = 0
    mesh.connect("b")
    mesh.run_for(3.0)
    used_s = time.process_time() - before
    for number in range(SHARDS):
        one = mesh.shard("a", number)
        other = mesh.shard("b", number)
        assert (one.committed_context, one.hashes.buckets()) == (other.committed_context, other.hashes.buckets())
    return mesh.sent_bytes, used_s


if __name__ == "__main__":
    print("{} bytes, {:.2f} s of CPU".format(*compare(int(sys.argv[1]))))
