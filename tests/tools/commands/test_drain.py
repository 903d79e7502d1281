"""``zmesh drain`` on a real home directory, whose programs have generated and chosen names."""

import json

from tests.tools.programs import PATIENCE_S, node_here, run_via_node, soon, statuses


def drain(home, *arguments):
    ended = run_via_node("drain", *arguments, "--json", "--timeout", str(PATIENCE_S), home=home)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def wait_for(node, **expected):
    def are_listed():
        listed = statuses(lambda: node.type("members")["nodes"])
        return all(listed.get(name) == status for name, status in expected.items())

    soon(are_listed, f"the nodes are not {expected}")


def test_drain_lasts_until_its_end_or_a_restart_of_the_machines_node(tmp_path):
    with node_here(tmp_path, "--name", "desk") as desk, node_here(tmp_path, "--name", "vault") as vault:
        wait_for(desk, vault="active")
        assert drain(tmp_path, "vault")["nodes"] == ["vault"]
        drain(tmp_path, "vault", "--end")
        assert drain(tmp_path)["nodes"] == ["desk", "vault"]
        drain(tmp_path, "desk", "--end")
        wait_for(desk, desk="active", vault="active")

        assert drain(tmp_path, "desk")["nodes"] == ["desk", "vault"]
        with node_here(tmp_path, "--name", "late") as late:
            assert statuses(lambda: late.type("members")["nodes"])["late"] == "maintenance"
        desk.stop()
        wait_for(vault, vault="maintenance")
        with node_here(tmp_path, "--name", "desk") as desk:
            wait_for(desk, desk="active", vault="active")
