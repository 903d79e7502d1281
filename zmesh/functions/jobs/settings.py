"""``JobSettings``: the schedule and the limits of a durable function, parsed and checked when it is served."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zmesh.errors import UsageError
from zmesh.functions.decorator import FunctionOptions
from zmesh.functions.jobs.cron import Cron
from zmesh.functions.jobs.cron_syntax import UNIT_S
from zmesh.functions.jobs.options import checked_time_limit
from zmesh.functions.signatures import Signature
from zmesh.serialization.recording.canonical import canonical

logger = logging.getLogger("zmesh.jobs")
# The rate is bounded, because each start within a second needs its own entry in the Raft store.
MAX_RATE_PER_S: Final = 1000
# The limit per concurrency key is bounded, because the work for each change of a key's jobs grows with it.
MAX_PER_KEY: Final = 1000
_RATE: Final = re.compile(
    r"([1-9][0-9]{0,8}) *(?:/| per ) *([1-9][0-9]{0,3})? *((?:second|minute|hour|day)s?|sec|min|[smhd])"
)


class StartRate(NamedTuple):
    """At most ``starts`` attempts start in any window of ``period_s``."""

    starts: int
    period_s: int

    @classmethod
    def parse(cls, text: object) -> StartRate:
        """Parse a rate such as "60/minute" or "5/10s". Raises ``UsageError``."""
        match = _RATE.fullmatch(text.strip().lower()) if isinstance(text, str) else None
        if match is None:
            raise UsageError(
                f"rate_limit={text!r:.100} must be a positive whole number per second, minute, hour or day, such as "
                "'60/minute' or '5/10s'"
            )
        # For "5/10s", these are "5", "10" and "s". For "60/minute", ``unit_count`` is None.
        starts, unit_count, unit = match.groups()
        limit = cls(int(starts), int(unit_count or 1) * UNIT_S[unit[0]])
        if limit.starts > MAX_RATE_PER_S * limit.period_s:
            raise UsageError(f"rate_limit={text!r:.100} is above {MAX_RATE_PER_S:,} per second: lower it, or omit it")
        return limit


class KeyLimit(NamedTuple):
    """At most ``jobs`` jobs with the same values at ``paths`` in their arguments are in progress."""

    # Each path is the name of a parameter, followed by the names of nested fields.
    paths: tuple[tuple[str, ...], ...]
    jobs: int

    def key_of(self, arguments: Mapping[str, Any]) -> str:
        """Compute a job's concurrency key. It is hashed, because it may be long or secret. Raises ``Mismatch``."""
        values = []
        for path in self.paths:
            value: Any = arguments
            for name in path:
                value = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
            values.append(value)
        return hashlib.blake2b(canonical(values), digest_size=12).hexdigest()


class JobSettings(NamedTuple):
    """The parsed job options of one function. ``@zmesh.function`` documents each of them."""

    cron: Cron | None = None
    rate_limit: StartRate | None = None
    key_limit: KeyLimit | None = None
    time_limit_s: float | None = None

    @property
    def fingerprint(self) -> str:
        """A hash of the settings that a dispatcher applies. Workers share a dispatcher only if they agree on them."""
        schedule = None if self.cron is None else (self.cron.expression, self.cron.timezone)
        settings = json.dumps([schedule, self.rate_limit, self.key_limit])
        return hashlib.blake2b(settings.encode(), digest_size=8).hexdigest()


def checked_settings(options: FunctionOptions, signature: Signature) -> JobSettings:
    """Parse and check the job options of a function. Raises ``UsageError``."""
    try:
        return JobSettings(
            _checked_cron(options, signature),
            None if options.rate_limit is None else StartRate.parse(options.rate_limit),
            _checked_key_limit(options, signature),
            checked_time_limit(options.time_limit_s),
        )
    except UsageError as error:
        raise UsageError(f"{signature.name}: {error}") from None


def _checked_cron(options: FunctionOptions, signature: Signature) -> Cron | None:
    if options.schedule is None:
        if options.timezone is not None:
            raise UsageError("timezone applies only to a schedule: add schedule=, or omit it")
        return None
    cron = Cron(options.schedule, options.timezone)
    for parameter in signature.parameters:
        if parameter.default is parameter.empty:
            raise UsageError(f"a schedule passes no arguments: give the parameter {parameter.name} a default")
    for warning in cron.warnings:
        logger.warning("%s: %s", signature.name, warning)
    return cron


def _checked_key_limit(options: FunctionOptions, signature: Signature) -> KeyLimit | None:
    key: object = options.concurrency_key
    jobs = options.concurrency_per_key
    if key is None:
        if jobs is not None:
            raise UsageError("concurrency_per_key needs a concurrency_key: name a parameter, or pass () for all jobs")
        return None
    if jobs is not None and (type(jobs) is not int or not 1 <= jobs <= MAX_PER_KEY):
        raise UsageError(f"concurrency_per_key={jobs!r:.60} must be an integer from 1 to {MAX_PER_KEY:,}")
    names = key if isinstance(key, tuple | list) else (key,)
    if not all(isinstance(name, str) for name in names):
        raise UsageError(f"concurrency_key={key!r:.100} must be the name of a parameter, or a tuple of such names")
    paths = tuple(tuple(name.split(".")) for name in names)
    for path in paths:
        for depth, name in enumerate(path):
            choices = signature.fields_at(path[:depth])
            if name not in choices:
                owner = f"{'.'.join(path[:depth])} has no field" if depth else "the function has no parameter"
                remedy = f"use one of {', '.join(choices)}" if choices else "pass the key as a parameter"
                raise UsageError(f"concurrency_key={key!r:.100}, but {owner} {name!r:.100}: {remedy}")
    return KeyLimit(paths, jobs or 1)
