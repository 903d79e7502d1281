"""Formats 9 and 10, as 0.7 wrote them: job histories, durable groups, retained values, policy terms and tokens.

The archive has the meshes ``plain``, whose nodes were killed, and ``encrypted``. Each has the homes of the machines
``vault`` and ``annex``, and a backup of ``vault``. ``annex`` has signed a policy and created a durable group that
``vault`` has never heard of. The module ``fa555892/store9.py`` is the program that ``vault`` served.
"""

import importlib.util
import shutil
import sys
from pathlib import Path

import httpx
import pytest

import zmesh
from perf.harness.servers import free_port
from tests.released.test_format_3 import DAMAGE
from tests.released.test_formats_6_to_8 import SETTINGS, connect, events_of
from tests.released.test_stored import NEXT_DAY, PATIENCE_S, printed_by
from tests.tools.programs import node_here, soon

# Stored steps and classes are named after their module, so the program must be loaded under its original name.
_spec = importlib.util.spec_from_file_location("store9", Path(__file__).with_name("fa555892") / "store9.py")
store9 = sys.modules["store9"] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(store9)

from store9 import KEY, Closed, Lamp, Opened  # noqa: E402  # It needs the path above.

TOKEN = "at-made-up-4e8b6d2a0c9f"
COOKIE = "made-up-1b5d9f3e7a2c"
POLICY = '[all]\nnodes = ["vault", "annex"]\nmay.do = "everything"\n[tv]\nroles = ["tv"]\nmay.watch = ["doors"]\n'
WRONG = f"{KEY} is wrong"
RESULTS = {
    "swapped": [[17, "recorded for 17"], [42, "recorded for 42"]],
    "ignored": True,
    "http": [f'{{"access_token":"{TOKEN}"}}', 401, WRONG, [["/1", "/1"], ["/2", "/2"]], COOKIE, WRONG],
    "large": [[19_999], ["new"]],
}
# A further value was cleared, and one has expired.
RETAINED = [
    ("lights.hall", "kept", Closed("kept"), "annex"),
    ("lights.hall", "replaced", Opened("replaced"), "vault"),
    ("lights.roof", "", Opened("ttl"), "vault"),
]


def backlog(mesh, pattern, kind, count):
    with mesh.topic(pattern, kind).subscribe(queue="staff", durable=True) as events:
        return sorted((events.receive(PATIENCE_S).value for _ in range(count)), key=str)


def retained(mesh):
    """The retained values come first, so a new event marks their end."""
    with mesh.topic("lights.>", Opened | Closed).subscribe(last_values=True) as events:
        mesh.topic("lights.end", Closed).publish(Closed("end"))
        found = []
        while (event := events.receive(PATIENCE_S)).retained:
            found.append((event.topic, event.key, event.value, event.publisher))
    return sorted(found, key=str)


def policy_of(home):
    return events_of(home, "policy show")[0]["text"]


def check_tokens(home, gateway, facts, is_restored):
    def status(name):
        headers = {"authorization": f"Bearer {facts[name]['token']}"}
        url = f"http://{gateway}/v1/jobs/patient/mine"
        return httpx.get(url, headers=headers, trust_env=False, timeout=PATIENCE_S).status_code

    assert [status(name) for name in ("ended", "overlapping", "renewed")] == [401, *[401 if is_restored else 200] * 2]
    facts["new"] = events_of(home, "renew-token app")[0]
    assert (facts["new"]["may"], status("new")) == (["ask patient", "watch doors"], 200)
    # Only a registered key stays the same when it is renewed.
    assert events_of(home, "renew-token robot")[0]["public_key"] == facts["robot"]["public_key"]


def check_events(mesh, home):
    groups = {each["pattern"] for topic in events_of(home, "topics") for each in topic.get("durable_groups", ())}
    assert groups == {"alarms", "doors.*", "parcels.*", "refunds"}
    # One of these is in the journal of a former worker.
    assert backlog(mesh, "doors.*", Opened | Closed, 2) == [Closed("back"), Opened("front")]
    # The first event belongs to a group that was replaced.
    mesh.topic("parcels.eu", int).publish(2, durable=True)
    assert backlog(mesh, "parcels.*", int, 2) == [1, 2]
    letters = events_of(home, "dead-letters list --node vault/worker-1")
    assert [each["error"] for each in letters if each["event"] == "dead_letter"] == ["LookupError: no 7"]


def check_work(mesh, home):
    stories = mesh.remote(store9.story)
    timeline = repr(stories.job("http").steps())
    assert [each for each in (KEY, TOKEN, COOKIE) if each in timeline] == []
    for name, said in RESULTS.items():
        assert stories.job(name).result(PATIENCE_S) == said, name
    soon(lambda: stories.job("other").status().state == "blocked", "a tool with another argument has not blocked")
    assert mesh.remote(store9.patient).job(mesh.jobs.list("patient")[0].id).result(PATIENCE_S) == "served"
    assert mesh.remote(Lamp.dim, key="hall")() == 5
    events_of(home, "dead-letters replay --all --node vault/worker-1")
    assert soon(lambda: store9.refunds, "the dead letter is not delivered") == [7]


def check_annex(mesh, vault, annex):
    soon(lambda: policy_of(annex) == POLICY, "the policy of the former delegate stays")
    with connect(annex) as far:
        assert backlog(far, "alarms", int, 1) == [3], "the held event is lost"
        assert far.state.key("plan", int, consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S).get() == 7
    assert retained(mesh) == RETAINED
    events_of(vault, "authority give annex")
    assert [policy_of(annex), policy_of(vault)] == [POLICY] * 2


def check_homes(folder, is_restored=False):
    store9.refunds.clear()
    vault = folder / "vault"
    annex = folder / "annex"
    gateway = f"127.0.0.1:{free_port()}"
    with node_here(vault, "--name", "vault", "--http", gateway, more=SETTINGS) as node, connect(vault) as mesh:
        assert retained(mesh) == RETAINED
        assert policy_of(vault) == POLICY
        check_tokens(vault, gateway, mesh.state.strong("facts", dict).get(), is_restored)
        check_events(mesh, vault)
        with node_here(vault, "--name", "vault/worker", "--agent", "store9", more=SETTINGS) as worker:
            check_work(mesh, vault)
        seed = node.event("banner")["addresses"][0]
        with node_here(annex, "--name", "annex", "--no-voter", "--bootstrap", seed, more=SETTINGS) as other:
            check_annex(mesh, vault, annex)
        incidents = [each for each in node.events + worker.events + other.events if each["event"] == "incident"]
        assert [each["reason"] for each in incidents if each["kind"].startswith(DAMAGE)] == []
    printed_by(vault, "audit verify --offline")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "encrypted"])
def test_the_homes_of_0_7_open_whole(unpack, name):
    check_homes(unpack("fa555892/homes.tar.gz", NEXT_DAY) / name)


@pytest.mark.slow
def test_the_backup_of_0_7_restores_whole(unpack):
    folder = unpack("fa555892/homes.tar.gz", NEXT_DAY)
    shutil.rmtree(folder / "plain/vault")
    printed_by(folder / "plain/vault", f"restore {folder}/plain.backup")
    check_homes(folder / "plain", is_restored=True)
