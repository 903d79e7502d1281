"""The dashboard for people, the operations that provide its data, and the metrics for Prometheus."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from zmesh import (
    AgentMessage,
    CapabilityBacklog,
    Explanation,
    FunctionHistory,
    Holder,
    Incident,
    Loss,
    MissedMessages,
    NetworkError,
    StoreUsage,
    StrongStatus,
    UsageError,
)
from zmesh.frontend.summaries import summarize
from zmesh.frontend.topics import TopicListing, agent_name, list_topics, observing
from zmesh.gateway.http.context import caller_of, gateway_of
from zmesh.gateway.http.operations import QueryParams, operation
from zmesh.gateway.http.rest import NoParams, json_response
from zmesh.gateway.http.sse import Events, event_stream
from zmesh.gateway.services.functions import ASK, is_hidden
from zmesh.gateway.services.mesh_view import LiveMesh
from zmesh.security.auditing.log import AuditEntry
from zmesh.security.keystore import Keystore
from zmesh.security.policy.rules import Act

# -- the page ----------------------------------------------------------------------------------------------------------

STATIC: Final = Path(__file__).parents[1] / "static"
PAGE_FILES: Final = (
    "page.js",
    "elements.js",
    "tables.js",
    "functions.js",
    "fields.js",
    "jobs.js",
    "job-output.js",
    "job.js",
    "timeline.js",
    "call.js",
    "charts.js",
    "overview.js",
    "nodes.js",
    "topics.js",
    "state.js",
    "operations.js",
    "mesh.js",
    "status.js",
    "routes.js",
    "gateway.js",
    "session.js",
    "actions.js",
    "dead-letters.js",
    "page.css",
    "icon.svg",
)
# These files are a dashboard for Grafana, and alert rules for Prometheus.
MONITORING_FILES: Final = ("grafana.json", "alerts.yml")
FILES: Final[Mapping[str, str]] = {"/": "page.html"} | {f"/{name}": name for name in (*PAGE_FILES, *MONITORING_FILES)}
# Nothing is loaded from other sites, and no text can become a script or a style.
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)


async def page(request: Request) -> Response:
    """Serve a static file of the dashboard. These files contain no data of the mesh, so they need no token."""
    headers = {
        "Content-Security-Policy": CONTENT_SECURITY_POLICY,
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",
    }
    return FileResponse(STATIC / FILES[str(request.scope["route"].path)], headers=headers)


# -- data of the page --------------------------------------------------------------------------------------------------


class CountParams(QueryParams, frozen=True):
    count: Annotated[int, Meta(ge=1, le=1000, description="maximum number of results")] = 100


class HistoryParams(QueryParams, frozen=True):
    function: Annotated[str | None, Meta(description="only this function")] = None


class Leaders(Struct, frozen=True):
    """The leaders in the mesh.

    Without a Raft store there are none; ``strong`` is null if an etcd replaces the store.
    """

    # ``strong`` describes the Raft store. ``holders`` has the holders of its locks, and is empty until a store exists.
    strong: StrongStatus | None
    holders: list[Holder]
    usage: StoreUsage


@operation("GET", "/v1/live", NoParams, {"mesh": LiveMesh})
async def live(request: Request, _: NoParams) -> Response:
    """The health of the mesh, and its nodes and agents with their rates, queues and failures, once per second."""
    caller = caller_of(request)

    async def views() -> Events:
        async for whole in gateway_of(request).sampler.views():
            shown = [agent for agent in whole.agents if not is_hidden(caller, agent.info)]
            agent_count = whole.agent_count - len(whole.agents) + len(shown)
            functions = {name: nodes for name, nodes in whole.functions.items() if caller.may(ASK, name)}
            view = replace(whole, agents=shown, agent_count=agent_count, functions=functions)
            if len(functions) < len(whole.functions):
                view = replace(view, hides_functions=True)
            if not caller.may(Act.ADMINISTER, "the mesh"):
                view = view.without_details()
            yield "mesh", view

    return await event_stream(request, views())


@operation("GET", "/v1/function-history", HistoryParams, list[FunctionHistory])
async def function_history(request: Request, params: HistoryParams) -> Response:
    """The rate, errors, latency and queue of the functions that you may call, per minute over the last hour.

    The numbers of jobs are included if you may administer the mesh.
    """
    caller = caller_of(request)
    found = await gateway_of(request).network.function_history(params.function)
    is_operator = caller.may(Act.ADMINISTER, "the mesh")
    shown = []
    for history in found:
        may_see = is_operator if history.kind == "jobs" else caller.may(ASK, history.function)
        if may_see:
            shown.append(history)
    return json_response(shown)


@operation("GET", "/v1/backlogs", NoParams, list[CapabilityBacklog])
async def backlogs(request: Request, _: NoParams) -> Response:
    """The unfinished durable messages of each capability that you may ask, and the age of the oldest."""
    caller = caller_of(request)
    found = await gateway_of(request).network.registry.backlogs()
    is_operator = caller.may(Act.ADMINISTER, "the mesh")
    return json_response([backlog for backlog in found if is_operator or caller.may(ASK, backlog.capability)])


@operation("GET", "/v1/losses", CountParams, list[Loss])
async def losses(request: Request, params: CountParams) -> Response:
    """The last messages that the nodes of the mesh have lost, and why, newest first."""
    _check_operator(request)
    return json_response(_newest(await gateway_of(request).network.all_losses(), params.count))


@operation("GET", "/v1/incidents", CountParams, list[Incident])
async def incidents(request: Request, params: CountParams) -> Response:
    """The last refusals and faults on this node, newest first."""
    _check_operator(request)
    return json_response(_newest(gateway_of(request).network.past_incidents(), params.count))


@operation("GET", "/v1/audit", CountParams, list[AuditEntry])
async def audit(request: Request, params: CountParams) -> Response:
    """The last entries of this machine's audit log, newest first."""
    _check_operator(request)
    network = gateway_of(request).network
    # Name the mesh, because the home directory may contain others.
    files = Keystore(network.config.home, network.info().mesh).audit()
    oldest_first = await asyncio.to_thread(files.last, params.count)
    return json_response(oldest_first[::-1])


@operation("GET", "/v1/leaders", NoParams, Leaders)
async def leaders(request: Request, _: NoParams) -> Response:
    """The leaders of the Raft store, of groups of agents and of singletons, and the holders of locks."""
    _check_operator(request)
    network = gateway_of(request).network
    try:
        strong = await network.state.strong_status()
    except UsageError:
        # The mesh uses etcd, which has no Raft status.
        strong = None
    # Ask for the holders only if a store exists, because asking would create one.
    has_store = strong is None or bool(strong.voters)
    holders = await network.coordinator.holders() if has_store else []
    return json_response(Leaders(strong, holders, await network.state.strong_usage()))


@operation("GET", "/v1/why/{message_id:path}", NoParams, Explanation)
async def why(request: Request, _: NoParams) -> Response:
    """Find out what happened to a message."""
    _check_operator(request)
    return json_response(await gateway_of(request).network.why(request.path_params["message_id"]))


def _newest(items: Sequence[object], count: int) -> list[object]:
    """The last ``count`` items, in reverse order."""
    return list(reversed(items[-count:]))


def _check_operator(request: Request) -> None:
    """Raise ``Refused`` unless the caller may see faults and the acts of others, which are for the mesh's operators."""
    caller_of(request).check(Act.ADMINISTER, "the mesh")


# -- topics ------------------------------------------------------------------------------------------------------------

TOPICS_TIMEOUT_S: Final = 2.0
# A tail is the dashboard's live view of a topic. It sends at most this many messages per interval, which is more than a
# person can read.
TAIL_MESSAGES: Final = 50
TAIL_INTERVAL_S: Final = 0.2


class TopicParams(QueryParams, frozen=True):
    pattern: Annotated[str, Meta(description="a topic, or a wildcard such as sensors.>")] = ">"


class TailParams(TopicParams, frozen=True):
    last: Annotated[
        int, Meta(ge=0, le=1000, description="start with the retained values, and this many messages of a history")
    ] = 0


class TailMessage(Struct, frozen=True):
    """A published message. ``summary`` is its value as abbreviated JSON, or its bytes as text."""

    group: str
    key: str
    from_node: str
    time_ms: int
    summary: str
    from_agent: int
    publisher: str  # The name of that agent.
    retained: bool


class TailBatch(Struct, frozen=True):
    """The latest messages, and how many were skipped since the previous event."""

    messages: list[TailMessage]
    skipped: int


@operation("GET", "/v1/topics", TopicParams, TopicListing)
async def topics(request: Request, params: TopicParams) -> Response:
    """The topics that you may subscribe to, with their publishers, subscribers and rates."""
    return json_response(await list_topics(caller_of(request), params.pattern, TOPICS_TIMEOUT_S))


@operation("GET", "/v1/tail", TailParams, {"messages": TailBatch})
async def tail(request: Request, params: TailParams) -> Response:
    """Watch summaries of a topic's messages without slowing its publishers. The first event confirms the start."""
    caller_of(request).check(Act.WATCH, params.pattern)
    return await event_stream(request, _tail_events(request, params))


async def _tail_events(request: Request, params: TailParams) -> Events:
    """Collect a topic's messages in a background task, and yield the latest ones at most once per interval."""
    gateway = gateway_of(request)
    latest: deque[TailMessage] = deque(maxlen=TAIL_MESSAGES)
    published = 0
    changed = asyncio.Event()

    async def collect(items: AsyncIterator[AgentMessage | MissedMessages]) -> None:
        nonlocal published
        async for item in items:
            if item.group is None:  # A broadcast or a direct message belongs to no topic.
                continue
            published += item.count if isinstance(item, MissedMessages) else 1
            if isinstance(item, AgentMessage):
                sender = item.sender_node or gateway.network.node_id
                summary = summarize(item.payload, item.encoding)
                name = agent_name(gateway.network, item.from_agent)
                latest.append(
                    TailMessage(
                        item.group, item.key, sender, item.timestamp, summary, item.from_agent, name, item.retained
                    )
                )
            changed.set()

    agent = await gateway.network.register_agent(metadata={"kind": "gateway", "name": "dashboard"})
    try:
        async with contextlib.AsyncExitStack() as stack:
            items = await stack.enter_async_context(
                observing(gateway.network, agent, [params.pattern], last=params.last, with_stored=params.last > 0)
            )
            collecting = gateway.tasks.spawn(collect(items))
            # These callbacks run in reverse order: the task is cancelled, and then awaited.
            stack.push_async_callback(asyncio.wait, [collecting])
            stack.callback(collecting.cancel)
            while True:
                batch = TailBatch(list(latest), published - len(latest))
                published = 0
                latest.clear()
                changed.clear()
                yield "messages", batch
                await asyncio.sleep(TAIL_INTERVAL_S)
                await changed.wait()
    finally:
        with contextlib.suppress(NetworkError):  # The network may have been left.
            await agent.close()


# -- metrics -----------------------------------------------------------------------------------------------------------


async def metrics(request: Request) -> Response:
    """The metrics for Prometheus."""
    caller_of(request).check(Act.READ, "metrics")
    # The import is deferred, because it needs the optional package prometheus_client.
    from zmesh.gateway.metrics import counted_jobs, exposition

    network = gateway_of(request).network
    data, media_type = exposition(network, request.headers.get("accept", ""), await counted_jobs(network))
    return Response(data, headers={"Content-Type": media_type})


# ``routes`` need a token, and ``open_routes`` do not. The handlers with ``@operation`` register themselves.
routes: Final = [Route("/metrics", metrics)]
open_routes: Final = [Route(path, page) for path in FILES]
