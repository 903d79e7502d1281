"""The wording of the lines that ``zmesh-node`` logs."""

from unittest.mock import Mock

from zmesh import Incident
from zmesh.tools.node_log import NodeLog


def test_the_source_of_an_incident_is_logged_once() -> None:
    console = Mock(as_json=False)
    source = "tcp://127.0.0.1:7650"
    NodeLog(console, "").incident(
        Incident(kind="seed_unanswered", reason=f"{source}: no answer", source=source, count=1)
    )
    [line] = console.lines.call_args.args[0]
    assert line.endswith(f" WARNING {source}: no answer [seed_unanswered]")
