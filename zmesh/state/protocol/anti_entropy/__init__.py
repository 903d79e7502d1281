"""Anti-entropy: how the copies of a shard become equal, whatever messages were lost.

The nodes that the placement assigns to a shard are its **replicas**. Another node that uses the shard has a copy too:
it is an **observer** at one of the replicas, its home.

1. **Changes are pushed.** After a commit, a replica sends its own writes to the other replicas and to its observers. It
   forwards an observer's writes to all others, and another replica's writes to its observers. So each copy gets each
   write once. An observer gets only the writes that meet its ``interests``, in batches if there are many observers.
2. **Copies are compared.** Every 2 s, and on each new connection, two nodes exchange a ``Digest``: the context and the
   hash of each shard that both have. A copy lacks something if the other context has dots that its own has not, or if
   the contexts are equal and the hashes are not. If the shard has many writers, an observer is compared only with the
   part of it that is in its ``ShardScope``.
3. **Differences are listed.** The copy that lacks something sends a ``PageRequest`` with its context and the hashes of
   its 64 buckets. The other one answers with a ``ShardPage`` that lists all items in the buckets that differ: in full
   if the context does not cover them, else only their dots. A local item that the other copy has seen and does not list
   was removed there. The next page is requested when this one is on the disk. An interrupted transfer starts again: the
   context then covers the items that have arrived, so they are not sent twice.
4. **Quorums ask.** A ``Push`` with request ids is answered by an ``Ack`` when it is on the disk, a ``ReadRequest`` by
   the replica's items of a key. In a ``ReadBatch``, the reads that already know those items share one ``Unchanged``.

Links report every loss, so a digest or a page request is not repeated while its answer is outstanding: a slow peer gets
less work, not more.

A node sends only data that is on its disk. The caller writes the result of ``begin_commits`` there, reports
``committed`` or ``failed``, and carries out effects in order. Users read and write the shards that ``shard`` returns.

docs/spec/10-anti-entropy.md has the messages and their invariants. Demers et al., "Epidemic algorithms for replicated
database maintenance", 1987.

- ``machine``: ``AntiEntropy``, which takes all inputs, and pushes, compares, opens and drops copies
- ``copies``: a copy of a shard, what is known about the other copies, and where the shards are placed
- ``effects``: what the caller must carry out, and the queue that collects it
- ``downloads``: fetches the data that a copy lacks
- ``quorums``: acknowledgements of writes, and answers to reads
- ``pages``: how a shard is listed in pages, and how messages are split
- ``deltas``: how long contexts and vector clocks are sent only once

The wire format is in ``state/protocol/anti_entropy_messages.py`` and ``state/protocol/anti_entropy_codec.py``.
"""
