"""The index of a key's items agrees with a search through all of them."""

import random

from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.crdt import CrdtItem, ItemKind, KeyItems


def test_the_index_finds_the_same_items_as_a_search():
    rng = random.Random(1)
    cells = [(kind, bytes([name])) for kind in list(ItemKind)[:2] for name in range(6)]
    items = [CrdtItem(Dot(b"replica1", number), *rng.choice(cells), b"", 0, 0, 0, ()) for number in range(1, 41)]
    key_items = KeyItems()
    for _ in range(1000):
        item = rng.choice(items)
        if rng.random() < 0.5:
            key_items.put(item)
        else:
            key_items.drop(item.dot)
        for cell in cells:
            assert key_items.items_named(*cell) == [
                each for each in key_items.items.values() if (each.kind, each.name) == cell
            ]
