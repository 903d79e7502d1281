"""The size limits of messages between nodes, each with its reason.

A *record* is one message, request or reply, and a *frame* is a batch of records that are sent together. *Credit* is the
number of bytes that a sender may send before the receiver allows more.

Both ends of a link enforce the limits, so a change needs a new protocol version.

The module also has ``DefaultTimeout``, which marks a time limit as a default.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# A frame is sent when it reaches this size. That is about 800 small messages, which take the receiver's event loop less
# than 1 ms. During a burst of larger messages, a link lets its frames grow beyond this size.
FRAME_BYTES: Final = 64 * KIB

# A frame is also sent when it has this many answers, so that requester and responder work in parallel instead of
# alternating. With 1,000 requests in flight, other sizes were slower: 128 answers per frame gave 85 % of the
# throughput, 64 gave 60 %, and full frames of 64 KiB gave 85 %.
ANSWERS_IN_FRAME: Final = 256

# A payload up to this size is copied into its frame. A larger one is sent as an *attachment*: a separate part of the
# multipart message. That saves two copies.
INLINE_BYTES: Final = 16 * KIB

# A longer attachment is split into chunks of this size, so that other messages can be sent in between.
ATTACHMENT_BYTES: Final = MIB

# The last or only chunk may be slightly larger. A payload is often an array of whole MiB plus a small header, and would
# otherwise need a tiny extra chunk.
LAST_CHUNK_BYTES: Final = ATTACHMENT_BYTES + INLINE_BYTES

# This value of ZMQ_MAXMSGSIZE has room for a chunk, or for a frame that its last payload has overfilled.
MAX_PART_BYTES: Final = MIB + 256 * KIB

# How much a sender may send before it receives its first credit.
INITIAL_CREDIT_BYTES: Final = MIB

# How far messages of HIGH and CRITICAL priority may exceed a credit that other messages have used up.
RESERVE_BYTES: Final = 256 * KIB

# Each record counts this much for its header and correlation id. So a frame of ``FRAME_BYTES`` has at most 4,096
# records.
RECORD_OVERHEAD_BYTES: Final = 16

# An exception that a function lists in ``raises`` may have this size when it is serialized.
MAX_FAILURE_DETAILS_BYTES: Final = 64 * KIB
# A progress report is one line for the waiting requester, and must not carry an answer.
MAX_PROGRESS_CHARS: Final = 1024

# A message has room for traceparent, tracestate, baggage, and one header of another propagator.
MAX_TRACE_HEADERS: Final = 4
# A trace header with its name may be as long as W3C's baggage requires.
MAX_TRACE_CHARS: Final = 8192

GROUP_NAME_BYTES: Final = 200
# This limits a message id that a user has chosen.
MESSAGE_ID_BYTES: Final = 200
# A PUB/SUB topic consists of "g", the group's name, and a NUL byte.
MAX_TOPIC_BYTES: Final = GROUP_NAME_BYTES + 2

# Record numbers, byte offsets and incarnations have 63 bits, so that the sum of two fits into MessagePack's unsigned
# 64-bit integer.
MAX_NUMBER: Final = (1 << 63) - 1
MAX_TTL_MS: Final = (1 << 32) - 1  # 49 days


# A membership message, which only members may send, has room for 16,384 members with certificates of 1 KiB each.
MAX_MEMBERSHIP_BYTES: Final = 32 * 1024 * 1024
# A handshake may come from anybody, so its limit is small. It fits a 4 KiB certificate chain and 16 hosts, with room to
# grow.
MAX_INTRODUCTION_BYTES: Final = 16 * 1024


class DefaultTimeout(float):
    """A timeout that the user has not chosen, which may be extended while the store is starting or making progress.

    Any other number is a strict limit, even if it has the same value or was computed from this one.
    """
