"""The backlogs of capabilities in ``zmesh agents``, and in a client's registry."""

import json

import zmesh
from tests.tools.programs import config_of, node_here, run_via_node


def test_command_and_client_list_a_capability_that_has_work_but_no_worker(tmp_path):
    with node_here(tmp_path, "--name", "desk"), zmesh.connect(config_of(tmp_path)) as mesh:
        for name in ("embed", "embed", "in\x1b[2Jdex"):
            mesh.send(zmesh.Capability(name), b"task", durable=True)
        (backlog,) = mesh.registry.backlogs("embed")
        assert (backlog.messages, backlog.workers) == (2, 0)

        text = run_via_node("agents", home=tmp_path).stdout.decode()
        heading, longest, _ = (line.split() for line in text.splitlines()[-3:])
        assert heading == ["CAPABILITY", "WAITING", "OLDEST", "WORKERS"]
        assert (longest[:2], longest[-1]) == (["embed", "2"], "none")
        assert "\x1b" not in text
        listed = json.loads(run_via_node("agents", "--capability", "embed", "--json", home=tmp_path).stdout)
        assert (listed["event"], listed["capability"], listed["messages"]) == ("backlog", "embed", 2)
