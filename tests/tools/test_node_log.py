"""The wording of the lines that ``zmesh-node`` logs."""

from unittest.mock import Mock

from zmesh import Incident, MeshStatus
from zmesh.tools.framework.output import mesh_report
from zmesh.tools.node_log import NodeLog


def test_the_source_of_an_incident_is_logged_once() -> None:
    console = Mock(as_json=False)
    source = "tcp://127.0.0.1:7650"
    NodeLog(console, "").incident(
        Incident(kind="seed_unanswered", reason=f"{source}: no answer", source=source, count=1)
    )
    [line] = console.lines.call_args.args[0]
    assert line.endswith(f" WARNING {source}: no answer [seed_unanswered]")


def test_machines_that_are_switched_off_cause_no_warning() -> None:
    console = Mock(as_json=False)
    log = NodeLog(console, "")
    log.incident(Incident(kind="nobody_found", reason="no peers found", source="desk", count=1))
    log.event(mesh_report(MeshStatus(), MeshStatus(has_majority=False)))
    lines = [line for call in console.lines.call_args_list for line in call.args[0]]
    assert [line.split()[2] for line in lines] == ["INFO", "INFO"]
