"""Every kind of write to shared state, and a way to take a lock from its holder."""

from functools import partial

from tests.support.real_meshes import PATIENCE_S, node_of
from zmesh import BlockingTransaction, ConsistencyLevel, DistributedState
from zmesh.state.protocol.kv_store import RevokeLease
from zmesh.state.strong.locks import lease_in


def _put(level, state, key):
    return state.put(key, b"value", consistency=level)


def _delete(level, state, key):
    return state.delete(key, consistency=level)


def _put_in_transaction(key, transaction):
    transaction.put(key, b"value")
    return None if isinstance(transaction, BlockingTransaction) else transaction.get(key)


# Each takes the ``state`` of a node or of any client, and a key.
WRITES = {
    **{f"put {level.name}": partial(_put, level) for level in ConsistencyLevel},
    **{f"delete {level.name}": partial(_delete, level) for level in ConsistencyLevel},
    "sync": lambda state, key: state.sync(DistributedState(state_id=key, agent_id=0, data=b"value")),
    "typed key": lambda state, key: state.key(key, int).put(1),
    "counter": lambda state, key: state.counter(key).add(),
    "register": lambda state, key: state.register(key, consistency=ConsistencyLevel.CAUSAL).set(1),
    "set": lambda state, key: state.set(key).discard(1),
    "strong put": lambda state, key: state.strong(key).put(b"value"),
    "strong delete": lambda state, key: state.strong(key).delete(),
    "compare and set": lambda state, key: state.strong(key).compare_and_set(None, b"value"),
    "transaction": lambda state, key: state.transact(partial(_put_in_transaction, key)),
}


async def revoke(network, lock):
    """End a lock's lease in the store. The node that holds the lock finds out at its next renewal."""
    store = node_of(network).state_host.locks.store
    await store.execute(RevokeLease(lease_in(lock.fence)), PATIENCE_S)
