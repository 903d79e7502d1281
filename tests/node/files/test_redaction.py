"""What is removed from the file of a stopped node, and what stays. Whole meshes: security/real/test_policy_disks.py."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

from zmesh.base.model import now_ms
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.node.files.redaction import StoppedFiles
from zmesh.security.keystore import Keystore
from zmesh.state.protocol.anti_entropy_codec import encode_context, encode_items
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, ItemRow
from zmesh.state.weak.disk import FileDisk
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

DOTS = {key: Dot("desk~1", counter) for counter, key in enumerate(("copied", "open", "only here"), 1)}
ELSEWHERE = {0: CausalContext({"desk~1": 2})}


def may_read(key):
    return key == "open"


@pytest.fixture
def stopped(tmp_path):
    """The keystore, the file of shards of the stopped node ``desk``, and the files of all stopped nodes."""
    keystore = Keystore(tmp_path, "default")
    keystore.found(now_ms())
    claim = keystore.claim("desk", client=False, now_ms=now_ms())
    path, rows = claim.state.weak, {}
    for key, dot in DOTS.items():
        items = (CrdtItem(dot, ItemKind.REGISTER, b"", f"VALUE {key}".encode(), 1, 0, 0, ()),)
        rows[ItemRow(key, ItemKind.REGISTER, b"", items).row_key] = encode_items(items)
    with closing(Journal(path, SHARDS_FILE)) as journal:
        wait_for(
            partial(Shards(journal).store, [ShardChange(0, encode_context(CausalContext({"desk~1": 3}), 3), rows)])
        )
    claim.release()
    return keystore, path, StoppedFiles(path.parent.parent, print)


def test_only_forbidden_values_that_are_elsewhere_go_and_their_dots_with_them(stopped):
    _, path, files = stopped
    (node,) = files.stopped("other")
    assert files.clean(node, may_read, ELSEWHERE).dots == {0: [DOTS["only here"]]}
    assert [key for key in DOTS if f"VALUE {key}".encode() in path.read_bytes()] == ["open", "only here"]
    with closing(FileDisk(path, "desk", print, print)) as disk:
        shard = disk.shards[0]
    assert ([shard.context.covers(dot) for dot in DOTS.values()], shard.last_counter) == ([False, True, True], 3)


def test_a_node_that_has_started_meanwhile_is_left_alone(stopped):
    keystore, path, files = stopped
    (node,) = files.stopped("other")
    claim = keystore.claim("desk", client=False, now_ms=now_ms())
    assert files.clean(*files.stopped("other"), may_read, ELSEWHERE) is None  # it has its lock, and is not announced
    claim.release()
    assert files.clean(node, may_read, ELSEWHERE) is None
    assert b"VALUE copied" in path.read_bytes()


def test_a_split_shard_loses_the_dots_of_forbidden_values_too(stopped):
    _, path, files = stopped
    with closing(FileDisk(path, "desk", print, print)) as disk:
        shard = disk.shards[0]
        shard.many_writers = 0
        shard.store_again("open")
        disk.store({0: shard.begin_commit()}, {}, print)
    (node,) = files.stopped("other")
    files.clean(node, may_read, ELSEWHERE)
    with closing(FileDisk(path, "desk", print, print)) as disk:
        shard = disk.shards[0]
    assert shard.is_split
    assert ([shard.context.covers(dot) for dot in DOTS.values()], shard.last_counter) == ([False, True, True], 3)
