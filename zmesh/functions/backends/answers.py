"""Stores the answers to a job's questions, for ``Job.answer``.

A job that calls ``Context.input`` shows a *question* in its status, and waits. The caller writes the answer to a key
among the job's data, and the job's id to ``JobKeys.answered``, which wakes the job. Only the job's worker knows the
expected type, so the worker validates the answer after it has been stored.

Each write is a ``Txn(conditions, writes, otherwise)``. If a condition fails, the reads in ``otherwise`` show why.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import Final

from zmesh.coordinator.retry import retry_until_available
from zmesh.errors import InvalidArguments, MessageTooLarge, UnknownJob, WrongJobState
from zmesh.functions.jobs.records import absent, encode_answer, item_at, unchanged
from zmesh.functions.jobs.retry import STORE_TIMEOUT_S
from zmesh.functions.jobs.status import JobState
from zmesh.functions.jobs.store import JobStore
from zmesh.state.large_values import ChunkWriter
from zmesh.state.protocol.kv_store import KIB, Compare, CompareTarget, Get, Put, Relation, Txn
from zmesh.state.strong.access_check import JOB_ANSWER

# After storing an answer, the caller waits this long for the worker to validate it.
VALIDATION_TIMEOUT_S: Final = 2.0
# A caller can send input to a job before the job asks for it. These constants limit the number of such early answers
# per job, and the size of each. The queue's size limit does not cover early answers.
MAX_EARLY_ANSWERS: Final = 100
MAX_EARLY_ANSWER_BYTES: Final = 16 * KIB


async def answer_question(store: JobStore, job_id: str, data: bytes, question_id: str | None) -> None:
    """Answer a job that is waiting for input. Then wait briefly for the job's worker to validate the answer."""
    record, status = await store.read(job_id)
    # ``status`` is the job's entry in the store, with its key and revision. ``record`` is its decoded value.
    open_question_id = record.question_id
    has_workers = store.has_workers
    answer_key = f"{store.keys.data(record)}{JOB_ANSWER}{open_question_id}"
    answer = encode_answer(data, store.notices.export())
    # A large answer is stored in chunks. Its key then holds only the reference to them.
    async with aclosing(ChunkWriter(store.strong, lambda _, reference: reference)) as writer:
        while True:
            if record.state is not JobState.ASKING or record.question_id != open_question_id:
                raise WrongJobState(
                    f"job {job_id!r} is {record.state}, and is not waiting for an answer to this question"
                )
            if question_id not in (None, open_question_id):
                raise WrongJobState(
                    f"job {job_id!r} is now waiting for an answer to another question: {record.question!r:.200}"
                )
            conditions = unchanged(status.key, status.mod_revision), absent(answer_key)
            writes = Put(answer_key, answer), Put(store.keys.answered, job_id.encode())
            otherwise = Get(status.key), Get(answer_key)
            done = await writer.transact(Txn(conditions, writes, otherwise), store.timeout_s)
            if done.succeeded:
                break
            if item_at(done, 1) is not None:
                raise WrongJobState(f"the question of job {job_id!r} has already been answered")
            # The job's status has changed meanwhile, so check the new one, and try again.
            record, status = store.decode(job_id, item_at(done, 0))

    # The worker accepts the answer by removing the question, or rejects it with a ``complaint``.
    timeout_s = store.runtime.with_min_wait(VALIDATION_TIMEOUT_S) if has_workers else 0.0
    with suppress(TimeoutError, UnknownJob):
        async with asyncio.timeout(timeout_s), aclosing(store.changes(job_id)) as changes:
            async for record, status in changes:
                if record.question_id != open_question_id:
                    return
                is_newer = status.mod_revision > done.revision
                if record.complaint and is_newer and await _is_rejected(store, job_id, answer_key):
                    raise InvalidArguments(
                        f"the answer is invalid, so the job is still waiting for input: {record.complaint}"
                    )


async def answer_early(store: JobStore, job_id: str, data: bytes, question_id: str) -> None:
    """Answer a job's question, even if the job has not asked it yet."""
    while True:
        record, status = await store.read(job_id)
        if record.has_ended or record.question_id == question_id:
            return await answer_question(store, job_id, data, question_id)
        if len(data) > MAX_EARLY_ANSWER_BYTES:
            raise MessageTooLarge(
                f"the answer has {len(data):,} bytes, but an early answer can have at most "
                f"{MAX_EARLY_ANSWER_BYTES:,}: send it when job {job_id!r} asks"
            )
        # Each early answer rewrites this key, so the key's version in the store is the number of early answers.
        counter_key = store.keys.data(record) + JOB_ANSWER
        answer_key = counter_key + question_id
        conditions = (
            unchanged(status.key, status.mod_revision),
            absent(answer_key),
            Compare(counter_key, CompareTarget.VERSION, Relation.LESS, MAX_EARLY_ANSWERS),
        )
        answer = encode_answer(data, store.notices.export())
        writes = Put(answer_key, answer), Put(counter_key, b""), Put(store.keys.answered, job_id.encode())
        otherwise = Get(answer_key), Get(counter_key)
        done = await store.strong.transact(Txn(conditions, writes, otherwise), store.timeout_s)
        if done.succeeded:
            return None
        if item_at(done, 0) is not None:
            raise WrongJobState(f"the question {question_id!r} of job {job_id!r} has already been answered")
        counter = item_at(done, 1)
        if counter is not None and counter.version >= MAX_EARLY_ANSWERS:
            raise WrongJobState(
                f"job {job_id!r} has already received {MAX_EARLY_ANSWERS} early answers: send this one when it asks"
            )


async def _is_rejected(store: JobStore, job_id: str, answer_key: str) -> bool:
    """Whether the job's worker has rejected the answer that a caller stored at ``answer_key``.

    The answer was rejected if the key has been deleted but the job is still asking the same question.
    """
    reads = Get(store.keys.status + job_id), Get(answer_key)
    done = await retry_until_available(store.strong.read, reads, STORE_TIMEOUT_S)
    record, _ = store.decode(job_id, item_at(done, 0))
    is_deleted = item_at(done, 1) is None
    is_still_asking = bool(record.question_id) and answer_key.endswith(record.question_id)
    return is_deleted and is_still_asking
