"""What was received as its sender had it: without the last element where it belongs to no trace."""

from __future__ import annotations

from msgspec.structs import astuple, replace

from zmesh.messaging.protocol.durable.codec import DurableBatch
from zmesh.messaging.protocol.frames import (
    BundleFrame,
    DroppableTopicRecordGroup,
    EncodedRecordGroup,
    EncodedTopicRecordGroup,
    Frame,
    JobRecordGroup,
    MultiTraceRecordGroup,
    RankedTopicRecordGroup,
    RecordGroup,
    RegistrationFrame,
    TopicFrame,
    TopicFrameWithOptions,
    TopicRecordGroup,
    TracedRecordGroup,
    TracedTopicRecordGroup,
)

PLAIN = {TracedRecordGroup: RecordGroup, TracedTopicRecordGroup: TopicRecordGroup}


class AgedFrame(Frame):
    age_ms: int = 0


def _plain(traced: RecordGroup | TopicRecordGroup) -> RecordGroup | TopicRecordGroup:
    *fields, trace = astuple(traced)
    return PLAIN[type(traced)](*fields) if trace is None else traced


def _record_group_as_sent(record_group: JobRecordGroup) -> RecordGroup:
    if record_group.is_job_work:
        return record_group
    record_group = EncodedRecordGroup(*astuple(record_group)[:-1])
    if record_group.encoding:
        return record_group
    record_group = MultiTraceRecordGroup(*astuple(record_group)[:-1])
    return _plain(TracedRecordGroup(*astuple(record_group)[:-1])) if record_group.parents is None else record_group


def frame_as_sent(frame: Frame) -> Frame:
    """Without its bundle and its age, too, if it has none."""
    fields = replace(frame, record_groups=[_record_group_as_sent(record_group) for record_group in frame.record_groups])
    if fields.receiver_incarnation:
        return fields
    fields = RegistrationFrame(*astuple(fields)[:-1])
    if fields.recent_agents is not None:
        return fields
    fields = BundleFrame(*astuple(fields)[:-1])
    if fields.bundle is not None:
        return fields
    return AgedFrame(*astuple(fields)[:-1]) if fields.age_ms else Frame(*astuple(fields)[:-2])


def _topic_group_as_sent(record_group: DroppableTopicRecordGroup) -> TopicRecordGroup:
    if record_group.is_droppable:
        return record_group
    if record_group.encoding:
        return EncodedTopicRecordGroup(*astuple(record_group)[:-1])
    ranked = RankedTopicRecordGroup(*astuple(record_group)[:-2])
    return ranked if ranked.priority != 1 else _plain(TracedTopicRecordGroup(*astuple(ranked)[:-2]))


def topic_frame_as_sent(frame: TopicFrame) -> TopicFrame:
    record_groups = list(map(_topic_group_as_sent, frame.record_groups))
    frame = replace(frame, record_groups=record_groups)
    if frame.agents_version:
        return frame
    *fields, options, _age_ms, _agents_version = astuple(frame)
    return TopicFrame(*fields) if options is None else TopicFrameWithOptions(*fields, options)


def batch_as_sent(batch: DurableBatch) -> DurableBatch:
    return DurableBatch(*astuple(batch)[: len(DurableBatch.__struct_fields__)])
