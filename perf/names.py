"""Measures how the throughput of publishing depends on the number of topics.

Run: ``python perf/names.py --messages 20000``.

A publisher spreads 64-byte messages over 1, 10, 100 or 1,000 topics. The subscriber subscribes by name or by wildcard.
Both nodes share one process, so the absolute rates mean little. Compare each rate with the rate for one topic.

The script also measures how long it takes to match a topic against 1,000 wildcard patterns.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from harness.runner import add_json_option, add_number, run_script, script_parser, write_json

import zmesh
from zmesh.base.wildcards import WildcardIndex

CASES = [(names, how) for names in (1, 10, 100, 1000) for how in ("name", "pattern")]
BASE = (1, "name")


async def _rate(home: Path, names: int, how: str, messages: int) -> float:
    """Publish to each topic in turn, and return the messages handled per second."""
    heard, done = 0, asyncio.Event()

    def count(_message: zmesh.AgentMessage) -> None:
        nonlocal heard
        heard += 1
        if heard == messages + names:
            done.set()

    def config(node_id: str) -> zmesh.NetworkConfig:
        return zmesh.NetworkConfig(home=home, node_id=node_id, listen="tcp://127.0.0.1:0", mdns=False)

    groups = [f"rooms.{number}.temp" for number in range(names)]
    async with zmesh.AgentNetwork(config("a")) as a:
        b = zmesh.AgentNetwork(config("b"))
        await b.join_network(a.info().addresses)
        try:
            publisher, listener = await a.register_agent(1), await b.register_agent(2, handler=count)
            for group in ["rooms.*.temp"] if how == "pattern" else groups:
                await listener.join_group(group)
            receipts = [await publisher.publish(group, bytes(64)) for group in groups]
            # Warm up: wait for one delivery per topic, so that the measurement excludes the setup.
            for receipt in receipts:
                await receipt.delivered(30)
            begin = time.perf_counter()
            for number in range(messages):
                await publisher.publish(groups[number % names], bytes(64))
            await asyncio.wait_for(done.wait(), 60)
            return messages / (time.perf_counter() - begin)
        finally:
            await b.leave_network()


def _lookup_us(patterns: int) -> float:
    index: WildcardIndex[int] = WildcardIndex()
    for number in range(patterns):
        index.add(f"rooms.{number}.*" if number % 2 else f"*.{number}.>", number)
    names = [f"rooms.{number}.temp" for number in range(1000)]
    begin = time.perf_counter()
    for name in names:
        index.match(name)
    return (time.perf_counter() - begin) / len(names) * 1e6


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    add_number(parser, "--messages", 50_000, "messages per run")
    add_number(parser, "--runs", 3, "runs per result")
    add_json_option(parser)
    options = parser.parse_args(argv)
    rates: dict[tuple[int, str], list[float]] = defaultdict(list)
    for _ in range(options.runs):
        for case in CASES:
            with tempfile.TemporaryDirectory() as home:
                rates[case].append(zmesh.run(_rate(Path(home), *case, options.messages)))
    rows = []
    for names, how in CASES:
        ratios = [one / base for one, base in zip(rates[names, how], rates[BASE], strict=True)]
        row = {"names": names, "joined_by": how, "messages_per_second": round(statistics.median(rates[names, how]))}
        rows.append(row | {"ratio": round(statistics.median(ratios), 2), "minimum": round(min(ratios), 2)})
        print(f"{names:5} names, by {how:8} {row['messages_per_second']:9,}/s   {min(ratios):.2f} - {max(ratios):.2f}")
    lookup = _lookup_us(1000)
    print(f"a name among 1,000 patterns: {lookup:.1f} us")
    write_json(options.json, {"rows": rows, "lookup_us": round(lookup, 1)})
    return 0


if __name__ == "__main__":
    run_script(main)
