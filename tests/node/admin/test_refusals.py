"""What the frontends refuse is logged with the token's name, and strangers cannot flood the log."""

import aiohttp

from tests.gateway.support.gateways import gateway, new_token, shown
from tests.support.real_meshes import in_loop
from zmesh.node.admin.client_commands import BURST_COMMANDS, ClientCommand, CommandLimiter
from zmesh.node.admin.refusals import BURST_ENTRIES, ENTRY_INTERVAL_S, FrontendRefusal, RefusalCounter
from zmesh.security import AuditQuery
from zmesh.security.keystore import Keystore
from zmesh.security.tokens import Tokens

POLICY = b'[desks]\nnodes = ["desk"]\nmay.do = "everything"\n[guests]\nroles = ["guest"]\nmay.ask = ["map"]'


@in_loop
async def test_the_log_names_refused_tokens_and_has_no_secret(tmp_path):
    async with gateway(tmp_path) as (network, client):
        home, mesh = network.config.home, network.info().mesh
        await network.apply_policy(POLICY)
        tokens = [
            new_token(network, "anna", roles=["guest"]),
            new_token(network, "bert", may=["ask map"]),
            new_token(network, "cleo"),
            new_token(network, "dora", valid_s=0.0),
        ]
        (await client.get("/v1/nodes")).close()
        Tokens(home / mesh).revoke("cleo", 0)
        for token in (*tokens, "zmt_guessed", "zmt_guessed_again"):
            (await client.get("/v1/state/door", headers=shown(token))).close()
        async with client.ws_connect("/v1/socket") as socket:
            await socket.send_json({"op": "hello", "token": "zmt_guessed"})
            assert (await socket.receive()).type is aiohttp.WSMsgType.TEXT
        counts = {("http", "policy"): 1, ("http", "limits"): 1, ("http", "token"): 4, ("websocket", "token"): 1}
        assert network.refusals_by_door() == counts
    entries = list(AuditQuery(refused=True).find(Keystore(home, mesh).audit().entries()))
    assert sorted((each.who, each.target, each.rule, each.count) for each in entries) == [
        ("127.0.0.1", "enter", "the token is wrong", 1),
        ("127.0.0.1", "enter", "the token is wrong", 2),
        ("token anna", "read door", "no line of the policy allows it", 1),
        ("token bert", "read door", "the limits of the token", 1),
        ("token cleo", "enter from 127.0.0.1", "the token was revoked", 1),
        ("token dora", "enter from 127.0.0.1", "the token has expired", 1),
    ]
    assert "zmt_" not in repr(entries)


def test_strangers_share_one_rate_limit_and_hide_no_token():
    counter, written = RefusalCounter(), []
    for second in range(0, 3600, 5):
        for number in range(30):
            counter.add(FrontendRefusal(f"10.{second}.{number}", "enter", "wrong", "http"), "token", second)
        written += counter.take(second)
    assert len(written) <= BURST_ENTRIES + 3600 / ENTRY_INTERVAL_S
    anna = FrontendRefusal("token anna", "read door", "limits", "http")
    counter.add(anna, "limits", 3600)
    assert (anna, 1) in (now := counter.take(3600))
    assert sum(count for _, count in written + now + counter.take(3600, is_last=True)) == counter.counts.total()


def test_commands_of_a_token_are_written_at_once_until_they_could_flush_the_log():
    limiter = CommandLimiter()
    commands = [ClientCommand("token robot", f"jobs cancel {number}") for number in range(3 * BURST_COMMANDS)]
    written = [entry for command in commands for entry in limiter.add(command, 0)]
    assert written == [(command, 1) for command in commands[:BURST_COMMANDS]]
    anna = ClientCommand("token anna", "jobs retry --all")
    assert limiter.add(anna, 0) == [(anna, 1)]
    assert limiter.take(ENTRY_INTERVAL_S) == [(commands[BURST_COMMANDS], 1)]
    assert sum(count for _, count in limiter.take(ENTRY_INTERVAL_S, is_last=True)) == 2 * BURST_COMMANDS - 1
