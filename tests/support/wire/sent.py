"""What was received as its sender had it: without the last element where it belongs to no trace."""

from __future__ import annotations

from msgspec.structs import astuple, replace

from zmesh.messaging.protocol.frames import (
    Frame,
    Post,
    PostedMessage,
    Run,
    RunOfTraces,
    TopicFrame,
    TopicFrameWithTerms,
    TopicRun,
    TracedMessage,
    TracedRun,
    TracedTopicRun,
)

PLAIN = {TracedRun: Run, TracedTopicRun: TopicRun, TracedMessage: PostedMessage}


class AgedFrame(Frame):
    age_ms: int = 0


def _plain(traced: Run | TopicRun | PostedMessage) -> Run | TopicRun | PostedMessage:
    *fields, trace = astuple(traced)
    return PLAIN[type(traced)](*fields) if trace is None else traced


def _run_as_sent(run: RunOfTraces) -> Run:
    return _plain(TracedRun(*astuple(run)[:-1])) if run.parents is None else run


def frame_as_sent(frame: Frame) -> Frame:
    """Without its bundle and its age, too, if it has none."""
    fields = replace(frame, runs=[_run_as_sent(run) for run in frame.runs])
    if fields.bundle is not None:
        return fields
    return AgedFrame(*astuple(fields)[:-1]) if fields.age_ms else Frame(*astuple(fields)[:-2])


def topic_frame_as_sent(frame: TopicFrame) -> TopicFrame:
    runs = [run if run.priority != 1 else _plain(TracedTopicRun(*astuple(run)[:-2])) for run in frame.runs]
    *fields, terms = astuple(replace(frame, runs=runs))
    return TopicFrame(*fields) if terms is None else TopicFrameWithTerms(*fields, terms)


def post_as_sent(post: Post) -> Post:
    return Post(post.journal_id, [_plain(message) for message in post.messages], post.epoch, post.terms)
