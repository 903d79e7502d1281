"""``Preambles``: the records that must precede a link's next message, and are sent only when there is one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from zmesh.messaging.links.link import Link


class Preambles:
    """Lets components send their news ahead of each link's next record.

    Shared state tells the receiver of a message which writes have preceded it. Telling all peers of each write would
    be wasteful, so a *source* only reports that it has news. Each link then calls the sources just before its next
    record (see ``Outbox.set_preamble``), and they send what that peer lacks. News therefore costs nothing on idle
    links, and a burst of changes shares one preamble.
    """

    def __init__(self, links: Mapping[str, Link]) -> None:
        self._links = links
        self._sources: dict[int, Callable[[Link], None]] = {}
        # This counts the reports of news. It stays 0 on a node that has nothing to do with shared state.
        self.version = 0
        # The links to these peers have no preamble waiting.
        self._up_to_date: dict[str, Link] = {}
        # The links to these peers send their news at the end of their current frame.
        self._trailing: dict[str, Link] = {}

    def add_source(self, source_id: int, send_news: Callable[[Link], None]) -> None:
        """Call ``send_news`` for each preamble. It appends whatever the link's peer lacks, which may be nothing."""
        self._sources[source_id] = send_news

    def report_news(self, *, may_trail: bool = False) -> None:
        """Give each link a preamble, because a source has something new to say.

        ``may_trail`` says that the source sends its news as one record, which a receiver delivers before the rest of
        its frame. If a frame already has a preamble, further news then waits for the frame's end. That halves the CPU
        time of a loop that writes and sends.
        """
        self.version += 1
        if not may_trail:
            for link in self._trailing.values():
                self._set_preamble(link)
        if not self._up_to_date:
            return
        for node_id, link in self._up_to_date.items():
            if may_trail and link.has_unflushed_preamble:
                self._trailing[node_id] = link
                link.before_flush = partial(self._send, node_id)
            else:
                self._set_preamble(link)
        self._up_to_date.clear()

    def session_began(self, link: Link) -> None:
        """Give a link a preamble if there has been any news, because its peer may know none of it."""
        if self.version:
            self._set_preamble(link)
        else:
            self._up_to_date[link.node_id] = link

    def link_closed(self, node_id: str) -> None:
        self._up_to_date.pop(node_id, None)
        self._trailing.pop(node_id, None)

    def _set_preamble(self, link: Link) -> None:
        # The callback names the peer, because a reference to the link would make a reference cycle.
        link.set_preamble(partial(self._send, link.node_id))

    def _send(self, node_id: str) -> None:
        link = self._links.get(node_id)
        if link is None:
            return
        link.before_flush = None
        self._trailing.pop(node_id, None)
        self._up_to_date[node_id] = link
        first = link.next_record
        for send_news in self._sources.values():
            send_news(link)
        if link.next_record != first:
            link.preamble_end = link.next_record

    def send_part(self, link: Link, source_id: int) -> None:
        """Send the news of one source now. That of the others still waits for the link's next message."""
        self._sources[source_id](link)

    def send_now(self, node_ids: Iterable[str]) -> bool:
        """Send the preambles for these peers. Returns whether all of them have acknowledged their preambles."""
        have_arrived = True
        for node_id in node_ids:
            link = self._links.get(node_id)
            if link is None:
                continue
            if link.preamble is not None:
                link.send_preamble()
            if link.sending.acked < link.preamble_end:
                have_arrived = False
        return have_arrived
