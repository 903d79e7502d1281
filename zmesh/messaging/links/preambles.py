"""``Preambles``: the records that must precede a link's next message, and are sent only when there is one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from weakref import WeakValueDictionary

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
        # These links have no preamble waiting. It is None while there are none, so that a burst of reports is cheap.
        self._up_to_date: WeakValueDictionary[str, Link] | None = None

    def add_source(self, source_id: int, send_news: Callable[[Link], None]) -> None:
        """Call ``send_news`` for each preamble. It appends whatever the link's peer lacks, which may be nothing."""
        self._sources[source_id] = send_news

    def report_news(self) -> None:
        """Give each link a preamble, because a source has something new to say."""
        self.version += 1
        if self._up_to_date is None:
            return
        links = list(self._up_to_date.values())
        self._up_to_date = None
        for link in links:
            link.set_preamble(partial(self._send, link.node_id))

    def session_began(self, link: Link) -> None:
        """Give a link a preamble if there has been any news, because its peer may know none of it."""
        if self.version:
            link.set_preamble(partial(self._send, link.node_id))
        else:
            self._mark_up_to_date(link)

    def _mark_up_to_date(self, link: Link) -> None:
        if self._up_to_date is None:
            self._up_to_date = WeakValueDictionary()
        self._up_to_date[link.node_id] = link

    def _send(self, node_id: str) -> None:
        # The link is looked up here, because a preamble that refers to its link would make a reference cycle.
        link = self._links.get(node_id)
        if link is None:
            return
        self._mark_up_to_date(link)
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
