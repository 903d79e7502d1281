"""A simulated process whose code can block its event loop, while frames wait in its sockets.

    world.add("robot", lambda host: BlockingProcess(host, main))
    await network.register_agent(7, handler=lambda message: world.host("robot").process.block(0.2))

In an ordinary simulated process, no time passes during a callback, each frame is read when it arrives, and timers wait
until no callback is ready. All of that hides what a slow handler does to the messages behind it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

from zmesh.testing.environment.data_plane import CARRIED, DataFrame
from zmesh.testing.loop import VirtualLoop
from zmesh.testing.simulation import CoroutineProcess, Main
from zmesh.testing.world import Host

# A reader in ``transport/zeromq.py`` handles this many frames in one callback.
FRAMES_PER_TICK: Final = 32
# ZeroMQ's thread is suspended too. Afterwards it needs this long to fetch frames from the kernel, while the loop runs.
REFILL_S: Final = 0.001


class PollingLoop(VirtualLoop):
    """Runs in iterations, as asyncio does: the callbacks that are ready, then socket readers, then due timers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._poll: Callable[[], None] = lambda: None
        self._left_in_iteration = 0

    def poll_with(self, poll: Callable[[], None]) -> None:
        """Call ``poll`` before each iteration, to schedule the readers of the sockets that have frames."""
        self._poll = poll

    def _run_next(self) -> bool:
        if not self._left_in_iteration:
            self._poll()
            self._queue_due_timers()
            self._left_in_iteration = len(self._ready)
        if not self._left_in_iteration:
            return False
        self._left_in_iteration -= 1
        return super()._run_next()

    def run_scheduled_by(self, schedule: Callable[[], object]) -> None:
        """Call ``schedule``, and run the callback that it schedules, if any, as a part of the running one."""
        ready_count = len(self._ready)
        schedule()
        if len(self._ready) > ready_count:
            context, callback, arguments = self._ready.pop().call
            context.run(callback, *arguments)


class BlockingProcess(CoroutineProcess):
    """A process that can ``block`` or be suspended, and reads its sockets as those of ``transport/zeromq.py`` do.

    ``block`` runs the rest of the world from inside the caller. So only one process of a world may use it, and
    the coroutine of ``direct`` does not run meanwhile.
    """

    _loop_class = PollingLoop
    loop: PollingLoop

    def __init__(self, host: Host, main: Main) -> None:
        super().__init__(host, main)
        self.loop.poll_with(self._poll)
        # This is called with each frame when it reaches the machine.
        self.on_arrival: Callable[[Any], None] = lambda frame: None
        # Unread frames are paired with their senders. All peers share the ROUTER, and each publisher has its own SUB.
        self._router: deque[tuple[str, Any]] = deque()
        self._subscriptions: dict[str, deque[tuple[str, Any]]] = {}
        self._is_router_scheduled = False
        self._stalled_until = 0.0
        self._suspended_until = 0.0
        # These inputs have arrived during a suspension.
        self._held: deque[Callable[[], object]] = deque()

    def block(self, seconds: float) -> None:
        """Do what ``time.sleep`` does: the event loop is blocked, and heartbeats continue."""
        world = self.host.world
        self.stall(seconds)
        while self.host.now < self._stalled_until:
            # The control plane's callbacks must not inherit the context variables of the caller.
            self.loop.context.copy().run(world.run_until, self.host.clock.true_time_of(self._stalled_until) + 1e-9)

    def stall(self, seconds: float) -> None:
        """Keep the event loop from running, as code outside a handler would. Heartbeats continue."""
        self._stalled_until = max(self._stalled_until, self.host.now + seconds)
        self.host.arm()

    def suspend(self, seconds: float) -> None:
        """Stop all threads, as SIGSTOP does. Unlike ``Host.pause_for``, this may also happen during ``block``."""
        self._suspended_until = max(self._suspended_until, self.host.now + seconds + REFILL_S)
        self.stall(seconds)

    # -- inputs --------------------------------------------------------------------------------------------------------

    def receive(self, now: float, sender: str, message: Any) -> None:
        if isinstance(message, CARRIED):
            self.on_arrival(message)
            unread = self._router if isinstance(message, DataFrame) else self._subscriptions.setdefault(sender, deque())
            self._held.append(partial(unread.append, (sender, message)))
        else:
            self._held.append(lambda: self._environment.receive(self.host.now, sender, message))
        self.handle_timeout(now)

    def disconnected(self, now: float, peer: str) -> None:
        self._held.append(lambda: self._environment.disconnected(self.host.now, peer))
        self.handle_timeout(now)

    def handle_timeout(self, now: float) -> None:
        if now >= self._suspended_until:
            while self._held:
                self._held.popleft()()
            self._environment.handle_timeout(now)
        if now >= self._stalled_until and not self.loop.is_running():
            self._run()

    def next_deadline(self) -> float | None:
        control_at = 0.0 if self._held else self._environment.next_deadline()
        deadline = inf if control_at is None else max(control_at, self._suspended_until)
        loop_at = 0.0 if self._router or any(self._subscriptions.values()) else self.loop.next_deadline()
        if loop_at is not None and not self.loop.is_running():
            deadline = min(deadline, max(loop_at, self._stalled_until))
        return None if deadline == inf else deadline

    # -- reading the sockets -------------------------------------------------------------------------------------------

    def _poll(self) -> None:
        if self._router:
            self.loop.call_soon(self._read_first)
        for unread in self._subscriptions.values():
            if unread:
                self.loop.call_soon(self._read, unread, FRAMES_PER_TICK)

    def _read_first(self) -> None:
        """Read one frame of the ROUTER, and look for more in the next iteration."""
        self._read(self._router, 1)
        self._continue_reading_soon()

    def _continue_reading_soon(self) -> None:
        if not self._is_router_scheduled:
            self._is_router_scheduled = True
            self.loop.call_soon(self._continue_reading)

    def _continue_reading(self) -> None:
        self._is_router_scheduled = False
        self._read(self._router, FRAMES_PER_TICK)
        if self._router:
            self._continue_reading_soon()

    def _read(self, unread: deque[tuple[str, Any]], max_frames: int) -> None:
        """Handle frames in one callback, including those that arrive while a handler blocks."""
        for _ in range(max_frames):
            if not unread:
                return
            # The node's environment hands a frame over in a callback of its own, unless the node has left.
            self.loop.run_scheduled_by(partial(self._environment.receive, self.host.now, *unread.popleft()))
