"""``Stub``: turns the calls of one function into requests, and their replies into values and errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zmesh.client.sender import plain_options
from zmesh.errors import HandlerFailed, InvalidArguments, UsageError
from zmesh.functions.callee import Callee, CallOptions, checked_call_options
from zmesh.functions.decorator import check_durable_name
from zmesh.functions.exceptions import own_error
from zmesh.functions.jobs.options import call_refusal, spawn_options
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.clients.messages import CALLS, Failure, Op, Outcomes, Request, decode


class Stub:
    """Builds the requests for one remote function with one set of call options, and decodes the replies.

    A stub does no I/O, and any thread may use it.
    """

    def __init__(self, callee: Callee, options: CallOptions) -> None:
        """Validate the options, and convert them for requests. Raises ``UsageError``."""
        given = checked_call_options(callee.name, options)
        # The callee describes the function. Its ``marks`` are the options of its ``@zmesh.function`` decorator.
        self.callee = callee
        self.name = callee.name
        # This decodes a result, or one item of a stream.
        self.read: Callable[[bytes], Any] = callee.read
        # ``given`` has the options as the user passed them. ``options`` has the form that is sent to the node.
        self.given = dict(given)
        # If the options suit only jobs, this is the error message for an ordinary call.
        self._call_refusal = call_refusal(self.name, given)
        self.on_progress = given.pop("on_progress", None)
        self.options = plain_options(given)

    def request(self, op: Op, payload: bytes = b"", job_id: str | None = None, **arguments: object) -> Request:
        if self._call_refusal and op in CALLS:
            raise UsageError(self._call_refusal)
        return Request(op, self.name, payload, self.options, self.callee.is_stream, job_id, arguments)

    def spawn_request(self, job_id: str | None, payload: bytes) -> Request:
        """Build the request that spawns a job.

        If the client has the durable function itself and not only its name, the arguments are validated here. The job
        can then be spawned while no worker is running.
        """
        check_durable_name(self.name)
        # Check the options in this process, so that the user sees the warnings.
        spawn_options(self.name, self.given)
        signature = self.callee.signature
        if signature is None or not self.callee.marks.durable:
            return self.request(Op.SPAWN, payload, job_id)
        try:
            signature.read_arguments(payload)
        except InvalidArguments as error:
            # If the caller is a handler, the error is its own bug, and must not be blamed on the request that it
            # serves.
            error.is_of_call = True
            raise
        return self.request(Op.SPAWN, payload, job_id, is_checked=True)

    def read_mapped(self, data: bytes) -> Any:
        """The result of one call of a ``map``."""
        return list(map(self.read, decode(data, type=list[bytes]))) if self.callee.is_stream else self.read(data)

    def read_all(self, data: bytes) -> dict[str, Any]:
        """Decode the reply to ``all``, which calls every worker: map each worker to its result or its exception."""
        return {worker: self._outcome(outcome) for worker, outcome in decode(data, type=Outcomes).items()}

    def _outcome(self, outcome: bytes | list[bytes] | Failure) -> Any:
        if isinstance(outcome, Failure):
            error = outcome.to_error()
            return self.own_error(error) if isinstance(error, HandlerFailed) else error
        try:
            return list(map(self.read, outcome)) if isinstance(outcome, list) else self.read(outcome)
        except HandlerFailed as error:
            return error

    def own_error(self, failure: HandlerFailed) -> Exception:
        """Rebuild the function's original exception if its class is in ``raises``. Otherwise, return ``failure``."""
        return own_error(failure, self.callee.marks.raises)


def decode_functions(data: bytes) -> list[FunctionInfo]:
    return decode(data, type=list[FunctionInfo])
