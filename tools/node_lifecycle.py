"""Runs the user's startup and shutdown code in ``zmesh-node``, with or without worker processes.

At startup, the node enters the user's ``@zmesh.lifespan`` context managers, and calls each agent's ``start()`` hook.
Only then does it announce its agents. At shutdown, the node lets running work finish, calls the ``stop()`` hooks, and
exits the context managers. The node stays connected to the mesh throughout.

An agent that must exist earlier is *held back*: it can send messages, but gets no work until the startup has ended.

The node's modules are imported inside the functions, so that ``zmesh-node --help`` does not load the library.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import traceback
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Final

from zmesh.base.model import STARTING_KEY
from zmesh.base.process.logs import from_user_code
from zmesh.base.process.startup_watchdog import starting
from zmesh.base.process.tasks import is_cancelled
from zmesh.base.signatures import declared_signature
from zmesh.errors import ConfigurationError, NetworkError, UsageError
from zmesh.tools.framework.context import free_agent_id
from zmesh.tools.framework.terminal import StopRequest
from zmesh.tools.node_agents import AgentDefinition, Application, Lifespan, UserCodeFailed, describe_error

if TYPE_CHECKING:
    from zmesh import Agent, AgentNetwork
    from zmesh.tools.hang_watchdog import HangWatchdog

_log = logging.getLogger("zmesh.node")

# This is the timeout for each ``stop()`` hook, and for the shutdown code of each lifespan.
STOP_TIMEOUT_S: Final = 10.0
# The timer that announces a change of a node's few agents is due within this time.
ANNOUNCEMENT_S: Final = 0.002
# The user's code also counts as failed if it calls ``sys.exit``, or awaits a cancelled task.
_USER_ERRORS: Final = (Exception, SystemExit, asyncio.CancelledError)


async def recover_machine_state(network: AgentNetwork) -> None:
    """Take over the state of the machine's stopped nodes, before workers or clients need it."""
    from zmesh.node.network import node_of

    reviver = node_of(network).reviver
    if reviver is not None:
        await reviver.first_reads.wait_until_shared(expects_peers=True)


@contextlib.asynccontextmanager
async def running(
    network: AgentNetwork, application: Application, stop: StopRequest, watchdog: HangWatchdog | None = None
) -> AsyncIterator[list[Agent]]:
    """Run the startup code, serve the agents, and run the shutdown code at the end.

    Setting ``stop`` during startup cancels the startup, and nothing is served. Raises ``ConfigurationError`` if the
    startup fails.
    """
    from zmesh.node.network import node_of

    # Tell the library that this program handles the stop signals itself.
    node = node_of(network)
    node.is_supervised = True
    stop.on_request.append(node.limit_exit)
    async with contextlib.AsyncExitStack() as stack:
        # ``starting`` tells the startup watchdog that the process is not ready yet.
        with starting():
            agents = await stop.unless_set(_start(network, application, stack, stop, watchdog))
        yield agents or []


@contextlib.asynccontextmanager
async def announcing_startup(echo: Agent, application: Application) -> AsyncIterator[None]:
    """Tell other nodes that the block runs startup code, so that their errors can say so."""
    has_startup_code = application.lifespans or any(definition.start for definition in application.definitions)
    if has_startup_code:
        echo.metadata[STARTING_KEY] = ""
        # The startup code may block the event loop, so the announcement must leave first.
        await asyncio.sleep(ANNOUNCEMENT_S)
    yield
    if has_startup_code:
        del echo.metadata[STARTING_KEY]


async def finish_running_work(network: AgentNetwork, stop: StopRequest) -> None:
    """Let running calls and jobs finish, until the grace period ends or a second stop signal arrives."""
    from zmesh.node.network import node_of

    node = node_of(network)
    await stop.unless_hurried(node.finish_running_work())
    await node.hand_over_jobs()


def user_traceback(error: BaseException) -> str:
    """Return the formatted traceback of a startup error, or "" if the user's code did not cause the error."""
    cause = error.__cause__
    if not isinstance(error, UserCodeFailed) or cause is None:
        return ""
    trace = from_user_code(cause.__traceback__)
    if trace is None and not isinstance(cause, SyntaxError):
        return ""
    return "".join(traceback.format_exception(type(cause), cause, trace)).rstrip()


# -- starting the agents -----------------------------------------------------------------------------------------------


async def _start(
    network: AgentNetwork,
    application: Application,
    stack: contextlib.AsyncExitStack,
    stop: StopRequest,
    watchdog: HangWatchdog | None,
) -> list[Agent]:
    """Run all startup code, push the shutdown code onto ``stack``, and return the agents."""
    for lifespan in application.lifespans:
        await stack.enter_async_context(_lifespan_running(lifespan, network, stop))
    hooked = await _run_start_hooks(network, application.definitions, stack)

    # Start watching for hangs only now. Startup and shutdown code is allowed to block, for example to load a model.
    if watchdog is not None:
        stack.enter_context(watchdog.watching())
    return await _serve_agents(network, application.definitions, hooked)


async def _run_start_hooks(
    network: AgentNetwork, definitions: Sequence[AgentDefinition], stack: contextlib.AsyncExitStack
) -> dict[int, Agent]:
    """Call the ``start`` hooks, and push the ``stop`` hooks onto ``stack``.

    A ``start`` hook can take its agent as an argument, so that agent is registered first, but is held back. Returns
    those agents, by their positions in ``definitions``.
    """
    hooked: dict[int, Agent] = {}
    for position, definition in enumerate(definitions):
        if definition.start is not None:
            hooked[position] = await register(network, definition, is_held_back=True)
        # Push ``stop`` before calling ``start``, so that it also runs if ``start`` fails.
        if definition.stop is not None:
            stack.push_async_callback(_call_stop, definition)
        if definition.start is not None:
            await _call_start(definition, definition.start, hooked[position])
    return hooked


async def _serve_agents(
    network: AgentNetwork, definitions: Sequence[AgentDefinition], hooked: dict[int, Agent]
) -> list[Agent]:
    """Register the agents that ``hooked`` lacks, and announce those that were held back. Returns all agents."""
    from zmesh.node.network import node_of

    held_back = list(hooked.values())
    agents = []
    for position, definition in enumerate(definitions):
        if position in hooked:
            agent = hooked[position]
        elif _is_queue_member(definition):
            # Members of queue groups are announced together, so that they wait for their publishers only once.
            agent = await register(network, definition, is_held_back=True)
            held_back.append(agent)
        else:
            agent = await register(network, definition)
        agents.append(agent)
    await node_of(network).agent_manager.end_startup(held_back)
    return agents


def _is_queue_member(definition: AgentDefinition) -> bool:
    from zmesh.topics.decorator import subscriber_options_of

    options = subscriber_options_of(definition.handler)
    return options is not None and options.subscription.queue is not None


async def register(network: AgentNetwork, definition: AgentDefinition, *, is_held_back: bool = False) -> Agent:
    """Register the agent that ``definition`` describes. Raises ``ConfigurationError`` if the definition is invalid."""
    from zmesh.node.network import node_of, serve_subscriber

    agent_id = free_agent_id(network, definition.name) if definition.agent_id is None else definition.agent_id
    if is_held_back:
        node_of(network).agent_manager.begin_startup(agent_id)
    try:
        if definition.is_actor:
            return await network.serve(definition.handler, middleware=definition.middleware)
        if definition.handover is not None:
            return await serve_subscriber(
                network,
                definition.handler,
                agent_id,
                definition.health,
                definition.middleware,
                handover=definition.handover,
            )
        if not definition.is_function:
            return await network.register_agent(
                agent_id, definition.capabilities, definition.handler, definition.metadata, health=definition.health
            )
        return await network.serve(
            definition.handler, agent_id=agent_id, health=definition.health, middleware=definition.middleware
        )
    except UsageError as error:
        raise ConfigurationError(f"--agent {definition.name}: {error}") from error


def served_names(agents: Sequence[Agent]) -> list[str]:
    """Return the agents' capabilities, for display. An agent without capabilities gets a label such as "agent 7"."""
    names = (name for agent in agents for name in agent.capabilities or [_label(agent)])
    return list(dict.fromkeys(names))


def _label(agent: Agent) -> str:
    if "keyed" in agent.metadata:
        return f"{agent.metadata['keyed']} (actor)"
    is_subscriber = agent.metadata.keys() == {"name", "topic"}
    return "{name} (on {topic})".format_map(agent.metadata) if is_subscriber else f"agent {agent.agent_id}"


# -- calling the user's hooks and lifespans ----------------------------------------------------------------------------


async def _call_start(definition: AgentDefinition, start: Callable[..., object], agent: Agent) -> None:
    try:
        started = start(agent) if _takes_one_argument(start) else start()
        if inspect.isawaitable(started):
            await started
    except _USER_ERRORS as error:
        if _is_own_cancellation(error):
            raise
        raise UserCodeFailed(f"--agent {definition.name}: start() raised {describe_error(error)}") from error


def _is_own_cancellation(error: BaseException) -> bool:
    """Whether ``error`` is the cancellation of this task, and not that of another task which a hook has awaited."""
    return isinstance(error, asyncio.CancelledError) and is_cancelled()


def _takes_one_argument(function: Callable[..., object]) -> bool:
    try:
        declared_signature(function).bind(None)
    except TypeError:
        return False
    except ValueError:  # Functions written in C may have no signature.
        return True
    return True


async def _call_stop(definition: AgentDefinition) -> None:
    """Call an agent's ``stop`` hook. Errors are logged instead of raised, so that the shutdown continues."""

    async def call() -> None:
        try:
            stopped = None if definition.stop is None else definition.stop()
            if inspect.isawaitable(stopped):
                await stopped
        except _USER_ERRORS as error:
            if _is_own_cancellation(error):
                raise
            _log.exception("--agent %s: stop() raised an exception", definition.name)

    await _wait_for_shutdown(asyncio.ensure_future(call()), f"--agent {definition.name}: stop()")


async def _wait_for_shutdown(task: asyncio.Task[None], what: str) -> None:
    try:
        await asyncio.wait((task,), timeout=STOP_TIMEOUT_S)
    finally:
        was_running = task.cancel()
        if was_running:
            _log.error("%s did not finish within %g s, and was cancelled", what, STOP_TIMEOUT_S)


@contextlib.asynccontextmanager
async def _lifespan_running(lifespan: Lifespan, network: AgentNetwork, stop: StopRequest) -> AsyncIterator[None]:
    """Keep the user's ``lifespan`` context manager open for the duration of the block.

    The lifespan runs in a dedicated task. It may contain a task group, which must be entered and exited by the same
    task. If the lifespan fails while the node is serving, the node stops with ``NetworkError``.
    """
    name = f"{lifespan.__module__}.{lifespan.__name__}()"
    started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    exit_requested = asyncio.Event()
    failures: list[BaseException] = []

    async def run() -> None:
        try:
            async with lifespan(network):
                started.set_result(None)
                await exit_requested.wait()
        except _USER_ERRORS as error:
            is_shutting_down = exit_requested.is_set() or started.cancelled()
            if isinstance(error, asyncio.CancelledError) and is_shutting_down:
                raise
            if not started.done():
                # The startup code has failed.
                failure = UserCodeFailed(f"startup failed: {name} raised {describe_error(error)}")
                failure.__cause__ = error
                started.set_exception(failure)
                return
            _log.exception("%s raised an exception", name)
            if not exit_requested.is_set():
                # The lifespan has failed while the node was serving.
                failures.append(error)
                stop.set()

    task = asyncio.ensure_future(run())
    try:
        await started
        yield
    finally:
        if started.cancelled():
            task.cancel()
        exit_requested.set()
        await _wait_for_shutdown(task, f"the shutdown code of {name}")
    if failures:
        raise NetworkError(f"stopped because {name} raised {describe_error(failures[0])}")
