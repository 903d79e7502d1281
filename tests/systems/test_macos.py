"""The README's start with two machines, and one machine without a network, where each program imitates macOS."""

import contextlib
import json
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.namespaces import Machine, MachineFactory
from tests.systems.imitation import on_a_mac
from tests.tools.programs import PATIENCE_S, Program, Terminal, command, environment

DEFAULTS = {"ZMESH_MDNS": "", "ZMESH_LISTEN": ""}
FUNCTIONS = "tests.systems.laptop"
ASK_GATEWAY = """
import sys, urllib.request as web
headers = {"Authorization": f"Bearer {sys.argv[1]}"}
print(web.urlopen(web.Request("http://127.0.0.1:8080/v1/request/greet", b'{"name": "web"}', headers)).read().decode())
"""


class Mac:
    def __init__(self, machine: Machine, home: Path) -> None:
        self._machine, self.home = machine, home / ("a long name " * 8).strip()  # beyond a socket's 104 bytes
        self.temporary = home / "temporary"
        self.home.mkdir(parents=True)
        self.temporary.mkdir()
        self._more = DEFAULTS | {"TMPDIR": str(self.temporary)}

    def terminal(self, *arguments: str) -> contextlib.closing[Terminal]:
        line = self._machine.inside(on_a_mac(command("zmesh-node", *arguments)))
        return contextlib.closing(Terminal(line, home=self.home, more=self._more))

    def start(self, *line: str) -> Program:
        return Program(self._machine.inside(on_a_mac(line)), home=self.home, more=self._more)

    def run(self, *line: str) -> str:
        inside, variables = self._machine.inside(on_a_mac(line)), environment(self.home, self._more)
        done = subprocess.run(inside, env=variables, cwd=self.home, capture_output=True, text=True, timeout=PATIENCE_S)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout
        return done.stdout.strip()

    def zmesh(self, *arguments: str) -> str:
        return self.run(*command("zmesh", *arguments))


def test_two_macs_join_by_a_code_and_use_everything(namespaces: MachineFactory, tmp_path: Path) -> None:
    first, second = namespaces(2)
    lamp, desk = Mac(first, tmp_path / "lamp"), Mac(second, tmp_path / "desk")
    with lamp.terminal("--name", "lamp", "--agent", FUNCTIONS) as founder:
        founder.expect("lamp is ready")
        with desk.terminal("--name", "desk", "--http", "8080") as joiner:
            code = joiner.expect(r"type this code there: (\d+ \d+)")[1]
            founder.expect("asks to join this mesh")
            founder.type(f"{code}\n")
            joiner.expect("node lamp joined")
            founder.expect("node desk joined")

            assert "Hello, Ada, from darwin!" in desk.zmesh("call", "greet", "name=Ada")
            assert "Hello, web, from darwin!" in desk.run(sys.executable, "-c", ASK_GATEWAY, desk.zmesh("token"))
            members = map(json.loads, desk.zmesh("members", "--json").splitlines())
            # A command that had not found the node's command socket would be a member itself.
            connections = {each["node_id"]: each["connection"] for each in members}
            connections.pop("lamp/store", None)  # the process with lamp's Raft replica may still be starting
            assert connections == {"desk": "", "lamp": "tcp"}

            with lamp.start(sys.executable, "-m", FUNCTIONS, "listener") as listener:
                listener.line("listening")
                said = desk.run(sys.executable, "-m", FUNCTIONS, "speaker")
                assert said.splitlines() == ["A report on tides", "Hello, spawn, from darwin!"]
                listener.line("got a durable message")
                listener.line("got the picture")
                assert "go home" in lamp.zmesh("state", "get", "plan")
                lamp.zmesh("backup", str(tmp_path / "backup"))  # it asks both nodes for their files
                listener.signal(signal.SIGTERM)
                assert listener.wait() == (128 + signal.SIGTERM, "")
            assert "file descriptors are free" in desk.zmesh("doctor")
    assert [*lamp.temporary.iterdir(), *desk.temporary.iterdir()] == []


def test_two_programs_of_a_mac_meet_without_any_network(namespaces: MachineFactory, tmp_path: Path) -> None:
    (machine,) = namespaces(1)
    machine.run_ip("link", "delete", machine.LINK)
    mac = Mac(machine, tmp_path)
    with mac.start(*command("zmesh-node", "--json", "--agent", FUNCTIONS)) as node:
        node.event("banner")
        program = f"from {FUNCTIONS} import *; print(zmesh.connect().remote(greet)('Ada'))"
        assert mac.run(sys.executable, "-c", program) == "Hello, Ada, from darwin!"
