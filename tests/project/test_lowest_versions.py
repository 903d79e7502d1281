"""zmesh works with the lowest version of each dependency that pyproject.toml allows, extras included.

Run as a module, this file prints the requirements that ``make test-all`` installs into ``build/lowest``.
"""

import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
LOWEST = ROOT / "build" / "lowest"
TEST_TOOLS = ["hypothesis", "jsonschema", "numpy", "opentelemetry-sdk", "pydantic"]
TESTS_BY_DEPENDENCY = {
    "aiohttp uvloop": "state/real/test_etcd.py::test_with_tls_the_machine_has_to_know_who_signed",
    "cronsim tzdata": "functions/jobs/test_cron.py",
    "cryptography": "transport/real/test_tls.py::test_requests_and_large_payloads_go_over_tls",
    "dnspython": "registry/discovery/test_dns.py",
    "httptools starlette uvicorn": "gateway/test_tls.py::test_the_mesh_issues_a_certificate_that_browsers_can_trust",
    "msgpack pyzmq": "client/test_job_management.py::test_jobs_are_spawned_listed_and_changed_in_bulk",
    "msgspec": "serialization/test_encoding.py",
    "opentelemetry-api": "functions/jobs/test_trace.py",
    "prometheus-client": "gateway/test_metrics.py::test_a_problem_is_a_metric_for_as_long_as_it_lasts",
    "pycrdt": "state/real/test_state.py::test_two_nodes_write_one_document",
    "pynacl spake2": "node/admin/test_pairing.py::test_a_machine_is_admitted_by_the_code_that_it_shows",
    "pytest": "testing/test_plugin.py::test_a_failure_shows_the_mistake_and_not_the_simulator",
    "sqlcipher3": "tools/commands/test_state_commands.py::test_what_a_stopped_node_has_stored_is_encrypted",
    "watchfiles": "tools/workers/test_supervisor.py::test_reload_follows_the_source_and_survives_a_syntax_error",
    "websockets": "gateway/websocket/test_websocket.py::test_a_client_asks_sends_and_shares",
    "ifaddr zeroconf": "registry/discovery/test_mdns.py::test_two_nodes_of_one_machine_find_each_other",
}


def lowest_requirements():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [lines for extra, lines in project["optional-dependencies"].items() if extra not in ("dev", "docs")]
    return sorted({line.replace(">=", "==", 1) for lines in [project["dependencies"], *extras] for line in lines})


def test_every_dependency_has_a_lower_bound_and_a_test():
    pinned = [Requirement(line) for line in lowest_requirements()]
    assert all("==" in str(each.specifier) for each in pinned)
    assert sorted(each.name for each in pinned) == sorted(" ".join(TESTS_BY_DEPENDENCY).split())


@pytest.mark.system
@pytest.mark.skipif(not (LOWEST / ".installed").exists(), reason="`make test-all` installs them")
def test_features_work_with_the_lowest_versions(tmp_path):
    # The settings in pyproject.toml need a newer pytest than zmesh's plugin does, and setup.cfg has none.
    settings = ["-c", "setup.cfg", "--import-mode=importlib", "-p", "no:cacheprovider"]
    settings += ["-W", "ignore::pytest.PytestUnknownMarkWarning", f"--basetemp={tmp_path}"]
    tests = [f"tests/{test}" for test in TESTS_BY_DEPENDENCY.values()]
    command = [LOWEST / "bin" / "python", "-m", "pytest", "-q", *settings, *tests]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=400)
    assert ended.returncode == 0, ended.stdout + ended.stderr


if __name__ == "__main__":
    print(*lowest_requirements(), *TEST_TOOLS, "-e .", sep="\n")
