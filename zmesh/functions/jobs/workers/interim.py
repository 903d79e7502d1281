# mypy: ignore-errors
"""Gives ``Execution`` the interface that ``Worker`` uses, until it has that itself."""

import asyncio

from zmesh.functions.jobs.execution import Execution


def _stamped(method):
    def call(self, *args, **kwargs):
        self.progressed_at = asyncio.get_running_loop().time()
        return method(self, *args, **kwargs)

    return call


async def _wait_closed(self):
    while self.has_threads:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


IS_INTERIM = not hasattr(Execution, "wait_closed")
if IS_INTERIM:
    Execution.record = property(lambda self: self._record)
    Execution.function = property(lambda self: self._store.function)
    Execution.wait_closed = _wait_closed
    Execution.add_data_key = lambda self, key: self._data_keys.setdefault(key)
    Execution.handled_children = lambda self, data: ()
    Execution.cancel = lambda self, revision: self.abandon()
    Execution.__init__ = _stamped(Execution.__init__)
    Execution.report = _stamped(Execution.report)
    Execution._record_step = _stamped(Execution._record_step)
