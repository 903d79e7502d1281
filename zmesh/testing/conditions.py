"""The building blocks of a simulated world, which ``world.py`` puts together.

- A *link* carries messages from one host to another. Its ``Conditions`` give its ``Delay``, loss and bandwidth. A
  ``Rule`` is a temporary network fault, which changes the conditions of some links.
- A ``Disk`` holds a host's files, and may lose unsynced writes when the power fails.
- A ``Clock`` converts the *true time* of the simulation into the time that one host sees.
- ``stream`` derives independent random generators from the seed of the simulation.
- A ``Trace`` hashes all events, so that two runs can be compared.
"""

from __future__ import annotations

import errno
import hashlib
import math
import random
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import Final

from msgspec import Struct
from msgspec import field as struct_field
from msgspec.structs import replace

from zmesh.base.public import exported_from
from zmesh.errors import UsageError

# This makes pytest show the frames of users' tests and programs, and hide those of this module.
__tracebackhide__ = True


def require(condition: object, what: str) -> None:
    """Raise ``UsageError`` unless ``condition`` holds: then the user's test is wrong, and not zmesh."""
    if not condition:
        raise UsageError(what)


# -- delays ------------------------------------------------------------------------------------------------------------

QUANTILES = 1024


@exported_from("zmesh.testing")
@dataclass(frozen=True, slots=True)
class Delay:
    """A probability distribution of network delays, in seconds.

    Create one with a class method, such as ``Delay.uniform(0.001, 0.005)``. The distribution is stored as a sorted
    table of 1024 quantiles, and the simulator picks a random entry for each message.

    Values are rounded to nanoseconds, so that the last bit of the C library's logarithm does not decide a simulation.
    """

    name: str
    """A description of the distribution."""
    table: tuple[float, ...] = field(repr=False)
    """The delays from which the simulator draws, in seconds."""

    @classmethod
    def fixed(cls, seconds: float) -> Delay:
        """Return a constant delay."""
        return cls(f"fixed({seconds})", (round(seconds, 9),) * QUANTILES)

    @classmethod
    def uniform(cls, least_s: float, most_s: float) -> Delay:
        """Return a uniform distribution from ``least_s`` to ``most_s``."""
        return cls(f"uniform({least_s}, {most_s})", _table(lambda p: least_s + (most_s - least_s) * p))

    @classmethod
    def exponential(cls, least_s: float, mean_s: float) -> Delay:
        """Return an exponential distribution with the minimum ``least_s`` and the mean ``mean_s``."""
        scale_s = mean_s - least_s
        values = tuple([round(least_s + scale_s * quantile, 9) for quantile in _UNIT_EXPONENTIAL])
        return cls(f"exponential({least_s}, {mean_s})", _checked(values))

    @classmethod
    def lognormal(cls, median_s: float, sigma: float) -> Delay:
        """Return a log-normal distribution, which has a long tail like the delays of a WAN.

        With a ``sigma`` of 0.5, the 99th percentile is 3.2 times the median.
        """
        normal = NormalDist()
        return cls(f"lognormal({median_s}, {sigma})", _table(lambda p: median_s * math.exp(sigma * normal.inv_cdf(p))))

    @classmethod
    def measured(cls, samples_s: Sequence[float]) -> Delay:
        """Return the distribution of the measured delays in ``samples_s``."""
        require(samples_s, "a distribution needs at least one sample")
        ordered = sorted(samples_s)
        return cls(f"measured({len(ordered)})", _table(lambda p: ordered[int(p * len(ordered))]))

    @property
    def least_s(self) -> float:
        """The shortest delay that can be drawn."""
        return self.table[0]


def _table(quantile: Callable[[float], float]) -> tuple[float, ...]:
    return _checked(tuple(round(quantile((i + 0.5) / QUANTILES), 9) for i in range(QUANTILES)))


def _checked(table: tuple[float, ...]) -> tuple[float, ...]:
    require(table[0] >= 0.0, "a message cannot arrive before it is sent")
    return table


_UNIT_EXPONENTIAL: Final = tuple(-math.log1p(-(i + 0.5) / QUANTILES) for i in range(QUANTILES))


# -- links -------------------------------------------------------------------------------------------------------------


@exported_from("zmesh.testing")
class Conditions(Struct, frozen=True):
    """How a link treats messages in one direction. ``loss``, ``duplicate`` and ``reorder`` are probabilities."""

    delay: Delay
    """The time from sending a message until it arrives."""
    loss: float = 0.0
    """The fraction of messages that are lost."""
    duplicate: float = 0.0
    """The fraction of messages that arrive twice."""
    reorder: float = 0.0
    """The fraction of messages that may arrive out of order. The others keep their order, as with TCP."""
    reorder_s: float = 0.0
    """The longest extra delay of a reordered message."""
    bytes_per_s: float | None = None
    """The bandwidth, or None for no limit."""
    is_cut: bool = False
    """Whether all messages that are sent now are lost."""
    is_clogged: bool = False
    """Whether messages are held back. They all arrive at once when the clog ends."""

    @property
    def is_plain(self) -> bool:
        """Whether messages are only lost or delayed, and stay in order."""
        return not (self.duplicate or self.reorder or self.bytes_per_s or self.is_cut or self.is_clogged)


LAN: Final = Conditions(Delay.uniform(0.0002, 0.002))
"""A network with delays of 0.2 to 2 ms, which loses nothing."""
# Protocols need not tolerate the loss of more than this fraction of all messages.
TROUBLING_LOSS: Final = 0.3
EVERYONE: Final[tuple[str, ...] | None] = None
"""Selects all hosts as the sources or targets of a ``Rule``."""


@exported_from("zmesh.testing")
class Rule(Struct, frozen=True):
    """A network fault, which affects the messages from the hosts in ``sources`` to those in ``targets``.

    Hosts are given by name, and ``EVERYONE`` selects all of them. Apply a rule with ``Simulation.rules``.

    Several rules may cover a link; their effects add up.
    """

    sources: tuple[str, ...] | None = EVERYONE
    """The senders whose messages the rule affects."""
    targets: tuple[str, ...] | None = EVERYONE
    """The receivers whose messages the rule affects."""
    cut: bool = False
    """Whether all messages are lost."""
    clog: bool = False
    """Whether messages are held back until the rule ends."""
    loss: float = 0.0
    """The fraction of messages that are lost."""
    duplicate: float = 0.0
    """The fraction of messages that arrive twice."""
    reorder: float = 0.0
    """The fraction of messages that may arrive out of order."""
    reorder_s: float = 0.0
    """The longest extra delay of a reordered message."""
    delay: Delay | None = None
    """A delay that replaces the network's own delay."""
    bytes_per_s: float | None = None
    """A limit on the bandwidth."""

    @property
    def is_trouble(self) -> bool:
        """Whether the fault is so serious that checkers must not expect the affected hosts to be healthy."""
        return self.cut or self.clog or self.loss > TROUBLING_LOSS

    @property
    def names(self) -> tuple[str, ...]:
        """The hosts that the rule names."""
        return (self.sources or ()) + (self.targets or ())

    def covers(self, source: str, target: str) -> bool:
        """Whether the rule changes the link from ``source`` to ``target``."""
        return (self.sources is None or source in self.sources) and (self.targets is None or target in self.targets)

    def changed(self, conditions: Conditions) -> Conditions:
        """Return the conditions that result from applying this rule to ``conditions``."""
        rates = [rate for rate in (conditions.bytes_per_s, self.bytes_per_s) if rate is not None]
        return replace(
            conditions,
            delay=self.delay or conditions.delay,
            loss=_either(conditions.loss, self.loss),
            duplicate=_either(conditions.duplicate, self.duplicate),
            reorder=_either(conditions.reorder, self.reorder),
            reorder_s=max(conditions.reorder_s, self.reorder_s),
            bytes_per_s=min(rates, default=None),
            is_cut=conditions.is_cut or self.cut,
            is_clogged=conditions.is_clogged or self.clog,
        )


@exported_from("zmesh.testing")
def between(some: tuple[str, ...], others: tuple[str, ...], *, both_ways: bool = True) -> tuple[Rule, ...]:
    """Return the rules for a network partition between two groups of hosts.

    With ``both_ways=False``, only the messages from ``some`` to ``others`` are lost.
    """
    require(not set(some) & set(others), "a host cannot be on both sides of a partition")
    one_way = Rule(some, others, cut=True)
    return (one_way, Rule(others, some, cut=True)) if both_ways else (one_way,)


def _either(first: float, second: float) -> float:
    """The probability that at least one of two independent events happens."""
    if not first or not second:
        return first or second  # The formula would add a rounding error.
    return 1.0 - (1.0 - first) * (1.0 - second)


# -- disks -------------------------------------------------------------------------------------------------------------

# Half of the torn writes keep a whole number of sectors. The others end at any byte.
SECTOR_BYTES: Final = 512


@exported_from("zmesh.testing")
class DiskConditions(Struct):
    """The speed, capacity and error rates of a simulated disk."""

    sync_s: float = 0.0
    """How long a sync blocks the process."""
    capacity_bytes: int | None = None
    """The size at which the disk is full, or None for no limit."""
    write_error: float = 0.0
    """The probability that a write fails with EIO."""
    read_error: float = 0.0
    """The probability that a read fails with EIO."""
    sync_error: float = 0.0
    """The probability that a sync fails with EIO. The writes since the last sync may then be lost."""
    torn: float = 0.5
    """The probability that an unsynced write that survives a power failure survives only in part."""


class _Inode(Struct):
    """A file's content: ``data`` is what reads see, and ``durable`` is what survives a power failure."""

    data: bytearray = struct_field(default_factory=bytearray)
    durable: bytearray = struct_field(default_factory=bytearray)
    # Each unsynced change is ``(offset, data)``. With None for the data, it truncates the file at that offset.
    unsynced: list[tuple[int, bytes | None]] = struct_field(default_factory=list)

    def apply(self, change: tuple[int, bytes | None]) -> None:
        """Make a write or a truncation durable."""
        offset, data = change
        if data is None:
            del self.durable[offset:]
        else:
            _write(self.durable, offset, data)


# One atomic change of the directory maps names to their new files, or to None if they are removed.
_Change = dict[str, _Inode | None]


@exported_from("zmesh.testing")
class Disk:
    """A simulated disk with files in one directory.

    Synced data survives a power failure. Each unsynced write is kept, lost or torn (kept in part), at random. Unsynced
    changes of the directory survive in order, up to a random point. Killing only the process loses nothing, because the
    kernel already has its writes.
    """

    def __init__(self, chance: random.Random, spend: Callable[[float], None]) -> None:
        """Internal. Only zmesh creates these objects."""
        self.conditions = DiskConditions()
        """The disk's speed, capacity and error rates. Assign a new ``DiskConditions`` to change them."""
        self._rng = chance
        # This callback charges the time of a sync to the process.
        self._spend = spend
        self._entries: dict[str, _Inode] = {}
        self._durable_entries: dict[str, _Inode] = {}
        # These changes of the directory have not been synced yet.
        self._changes: list[_Change] = []

    # -- the directory -------------------------------------------------------------------------------------------------

    def open(self, name: str, *, create: bool = False) -> DiskFile:
        """Open a file. Raises ``FileNotFoundError`` if there is none and ``create`` is false."""
        inode = self._entries.get(name)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", name)
            inode = _Inode()
            self._change_directory({name: inode})
        return DiskFile(self, name, inode)

    def names(self) -> list[str]:
        """The names of all files, sorted."""
        return sorted(self._entries)

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing any file that is named ``new``."""
        self._change_directory({new: self.open(old).inode, old: None})

    def remove(self, name: str) -> None:
        """Remove a file."""
        self.open(name)  # This raises an error if the file does not exist.
        self._change_directory({name: None})

    def sync_directory(self) -> None:
        """Make the creation, renaming and removal of files durable."""
        self._begin_sync()
        self._durable_entries = dict(self._entries)
        self._changes.clear()

    # -- faults --------------------------------------------------------------------------------------------------------

    def power_off(self) -> None:
        """Simulate a power failure, which loses a random part of the unsynced changes."""
        for inode in self._inodes():
            self._keep_some_writes(inode)
            inode.data = bytearray(inode.durable)
        kept = self._rng.randint(0, len(self._changes))
        for change in self._changes[:kept]:
            _apply(self._durable_entries, change)
        self._entries = dict(self._durable_entries)
        self._changes.clear()

    def snapshot(self) -> dict[str, bytes]:
        """The content of every file at this moment, for ``restore``."""
        return {name: bytes(inode.data) for name, inode in self._entries.items()}

    def restore(self, files: Mapping[str, bytes]) -> None:
        """Replace all files with ``files``, which maps names to contents, as ``snapshot`` returns them."""
        self._entries = {name: _Inode(bytearray(data), bytearray(data)) for name, data in files.items()}
        self._durable_entries = dict(self._entries)
        self._changes.clear()

    def flip_bit(self) -> str:
        """Flip one stored bit. Returns the name of its file, or "" if the disk is empty."""
        files = [name for name in self.names() if self._entries[name].data]
        if not files:
            return ""
        name = self._rng.choice(files)
        inode = self._entries[name]
        position = self._rng.randrange(len(inode.data))
        bit = 1 << self._rng.randrange(8)
        inode.data[position] ^= bit
        if position < len(inode.durable):
            inode.durable[position] ^= bit
        return name

    @property
    def used_bytes(self) -> int:
        """The size of all files together."""
        return sum(len(inode.data) for inode in self._entries.values())

    # -- for files -----------------------------------------------------------------------------------------------------

    def fail_sometimes(self, share: float, what: str) -> None:
        """Internal. Raise ``OSError`` (EIO) with the probability ``share``."""
        if share and self._rng.random() < share:
            raise OSError(errno.EIO, what)

    def make_room(self, more_bytes: int) -> None:
        """Internal. Raise ``OSError`` (ENOSPC) if the disk is full."""
        capacity = self.conditions.capacity_bytes
        if capacity is not None and self.used_bytes + more_bytes > capacity:
            raise OSError(errno.ENOSPC, "no space left on the simulated disk")

    def sync(self, inode: _Inode) -> None:
        """Internal. Sync a file. As on Linux, unsynced writes count as written after an error, but may be lost."""
        try:
            self._begin_sync()
        except OSError:
            self._keep_some_writes(inode)
            raise
        for change in inode.unsynced:
            inode.apply(change)
        inode.unsynced.clear()

    # -- helpers -------------------------------------------------------------------------------------------------------

    def _begin_sync(self) -> None:
        self._spend(self.conditions.sync_s)
        self.fail_sometimes(self.conditions.sync_error, "the simulated disk could not be synced")

    def _change_directory(self, change: _Change) -> None:
        _apply(self._entries, change)
        self._changes.append(change)

    def _inodes(self) -> list[_Inode]:
        """Return every file once, including removed ones that may come back, in a deterministic order."""
        changed = [inode for change in self._changes for inode in change.values() if inode is not None]
        found: list[_Inode] = []
        for inode in [*self._entries.values(), *self._durable_entries.values(), *changed]:
            if not any(inode is other for other in found):
                found.append(inode)
        return found

    def _keep_some_writes(self, inode: _Inode) -> None:
        """Decide at random which unsynced writes reach the disk."""
        for change in inode.unsynced:
            if self._rng.random() < 0.5:
                offset, data = change
                if data is not None:
                    data = data[: self._surviving_bytes(len(data))]
                inode.apply((offset, data))
        inode.unsynced.clear()

    def _surviving_bytes(self, length: int) -> int:
        """How many bytes of a write reached the disk: all, some of its sectors, or any number."""
        if self._rng.random() >= self.conditions.torn:
            return length
        kept = self._rng.randint(0, length)
        return kept - kept % SECTOR_BYTES if self._rng.random() < 0.5 else kept


@exported_from("zmesh.testing")
class DiskFile:
    """An open file on a simulated ``Disk``. Offsets and lengths are in bytes."""

    __slots__ = ("_disk", "inode", "name")

    def __init__(self, disk: Disk, name: str, inode: _Inode) -> None:
        """Internal. Only zmesh creates these objects."""
        self._disk = disk
        self.name = name
        """The file's name in its directory."""
        self.inode = inode
        """Internal."""

    def __len__(self) -> int:
        return len(self.inode.data)

    def read(self, offset: int = 0, length: int | None = None) -> bytes:
        """Read up to ``length`` bytes. Raises ``OSError`` (EIO)."""
        self._disk.fail_sometimes(self._disk.conditions.read_error, "the simulated disk could not be read")
        end = len(self.inode.data) if length is None else offset + length
        return bytes(self.inode.data[offset:end])

    def write(self, offset: int, data: bytes) -> None:
        """Write ``data`` at ``offset``. Only ``sync`` makes it durable.

        Raises ``OSError`` (EIO, ENOSPC), in which case nothing was written.
        """
        disk = self._disk
        inode = self.inode
        disk.make_room(max(offset + len(data) - len(inode.data), 0))
        disk.fail_sometimes(disk.conditions.write_error, "the simulated disk could not be written")
        _write(inode.data, offset, data)
        inode.unsynced.append((offset, bytes(data)))

    def append(self, data: bytes) -> int:
        """Write at the end, and return the offset."""
        offset = len(self.inode.data)
        self.write(offset, data)
        return offset

    def truncate(self, length: int) -> None:
        """Shorten the file. Only ``sync`` makes it durable."""
        del self.inode.data[length:]
        self.inode.unsynced.append((length, None))

    def sync(self) -> None:
        """Make the content durable. ``Disk.sync_directory`` does that for the name. Raises ``OSError`` (EIO)."""
        self._disk.sync(self.inode)


def _apply(entries: dict[str, _Inode], change: _Change) -> None:
    for name, inode in change.items():
        if inode is None:
            entries.pop(name, None)
        else:
            entries[name] = inode


def _write(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        # A hole in a file reads as zeros.
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


# -- clocks ------------------------------------------------------------------------------------------------------------

# A correct wall clock shows this when the simulation begins.
EPOCH_MS = 1_700_000_000_000


@exported_from("zmesh.testing")
class Clock:
    """The clocks of a host: a monotonic one that never goes back, and a wall clock that may be wrong.

    Both run at a rate of their own (drift). The wall clock may have an error (skew), and may be set either way (step).
    """

    __slots__ = ("_last", "_origin", "_rate", "_since", "_wall_error_s")

    def __init__(self) -> None:
        """Internal. Only zmesh creates these objects."""
        self._rate = 1.0
        # The rate last changed at this true time, when the monotonic clock showed ``_origin``.
        self._since = 0.0
        self._origin = 0.0
        # The last reading is kept, so that rounding cannot make the clock go back.
        self._last = 0.0
        self._wall_error_s = 0.0

    @property
    def rate(self) -> float:
        """The speed of this clock relative to the true simulated time. An accurate clock has 1.0."""
        return self._rate

    def read(self, true_s: float) -> float:
        """Return the seconds that the monotonic clock shows at the true simulated time ``true_s``."""
        local = self._origin + (true_s - self._since) * self._rate
        if local < self._last:
            return self._last
        self._last = local
        return local

    def reached(self, local_s: float) -> None:
        """Record that a timer for ``local_s`` has fired, so that no rounding error makes ``read`` return less."""
        self._last = max(self._last, local_s)

    def true_time_of(self, local_s: float) -> float:
        """The true time at which the monotonic clock shows ``local_s``, unless its rate changes."""
        return self._since + (local_s - self._origin) / self._rate

    def wall_ms(self, true_s: float) -> int:
        """The wall clock at a true time, in ms since the epoch."""
        return EPOCH_MS + round((self.read(true_s) + self._wall_error_s) * 1000)

    def wall_ns(self, true_s: float) -> int:
        """The wall clock in ns. It is always within the millisecond that ``wall_ms`` rounds to."""
        exact_ms = (self.read(true_s) + self._wall_error_s) * 1000
        # Map the rounding error, from -0.5 to 0.5 ms, to the nanoseconds within that millisecond.
        return self.wall_ms(true_s) * 1_000_000 + int((exact_ms - round(exact_ms) + 0.5) * 999_999)

    def drift(self, true_s: float, rate: float) -> None:
        """Change the clock's speed to ``rate``, from the true time ``true_s`` on. An accurate clock has 1.0."""
        require(rate > 0.0, "a clock's rate must be positive")
        self._origin = self.read(true_s)
        self._since = true_s
        self._rate = rate

    def step_wall(self, seconds: float) -> None:
        """Set the wall clock forwards, or back for negative ``seconds``."""
        self._wall_error_s += seconds


# -- randomness --------------------------------------------------------------------------------------------------------

# Seeds are derived with BLAKE2b: the values of ``hash`` for strings differ from process to process.

SEED_BYTES = 8


def derive_seed(seed: int, *names: str | int) -> int:
    """Derive a 64-bit seed from ``seed`` and the labels in ``names``. Every process gets the same result."""
    text = "\0".join([str(seed), *(f"{type(name).__name__}:{name}" for name in names)])
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=SEED_BYTES).digest(), "big")


def stream(seed: int, *names: str | int) -> random.Random:
    """Return a deterministic random generator for one purpose, as in ``stream(seed, "clock", "desk")``.

    Each purpose has a generator of its own, so a node that draws one number more does not change the network's delays.
    """
    return random.Random(derive_seed(seed, *names))


# -- the trace ---------------------------------------------------------------------------------------------------------

DIGEST_BYTES = 16


class Trace:
    """A fingerprint of everything that happened: equal fingerprints mean equal runs.

    Each event adds its time and its sequence number. The content of a message is normally not added, and affects the
    fingerprint only through the events that it causes. A *full* trace also adds the text of every message. For speed,
    callers append to ``numbers`` directly.
    """

    def __init__(self) -> None:
        self.numbers = array("d")
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def add_text(self, text: str) -> None:
        """Add a text, after all numbers so far."""
        self.flush()
        data = text.encode(errors="backslashreplace")
        self._hash.update(len(data).to_bytes(4, "big") + data)

    def flush(self) -> None:
        """Hash the numbers and free their memory. Call it now and then."""
        self._hash.update(self.numbers.tobytes())
        del self.numbers[:]

    def digest(self) -> str:
        """The fingerprint of everything so far, in hex."""
        self.flush()
        return self._hash.copy().hexdigest()
