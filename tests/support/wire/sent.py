"""What was received as its sender had it: without the last element where it belongs to no trace."""

from __future__ import annotations

from msgspec.structs import astuple, replace

from zmesh.messaging.protocol.frames import (
    DurableBatch,
    DurableRecord,
    Frame,
    MultiTraceRecordGroup,
    RecordGroup,
    TopicFrame,
    TopicFrameWithOptions,
    TopicRecordGroup,
    TracedDurableRecord,
    TracedRecordGroup,
    TracedTopicRecordGroup,
)

PLAIN = {TracedRecordGroup: RecordGroup, TracedTopicRecordGroup: TopicRecordGroup, TracedDurableRecord: DurableRecord}


class AgedFrame(Frame):
    age_ms: int = 0


def _plain(traced: RecordGroup | TopicRecordGroup | DurableRecord) -> RecordGroup | TopicRecordGroup | DurableRecord:
    *fields, trace = astuple(traced)
    return PLAIN[type(traced)](*fields) if trace is None else traced


def _run_as_sent(run: MultiTraceRecordGroup) -> RecordGroup:
    return _plain(TracedRecordGroup(*astuple(run)[:-1])) if run.parents is None else run


def frame_as_sent(frame: Frame) -> Frame:
    """Without its bundle and its age, too, if it has none."""
    fields = replace(frame, record_groups=[_run_as_sent(run) for run in frame.record_groups])
    if fields.bundle is not None:
        return fields
    return AgedFrame(*astuple(fields)[:-1]) if fields.age_ms else Frame(*astuple(fields)[:-2])


def topic_frame_as_sent(frame: TopicFrame) -> TopicFrame:
    runs = [
        run if run.priority != 1 else _plain(TracedTopicRecordGroup(*astuple(run)[:-2])) for run in frame.record_groups
    ]
    *fields, terms = astuple(replace(frame, record_groups=runs))
    return TopicFrame(*fields) if terms is None else TopicFrameWithOptions(*fields, terms)


def post_as_sent(post: DurableBatch) -> DurableBatch:
    return DurableBatch(post.journal_id, [_plain(message) for message in post.messages], post.producer_id, post.options)
