"""A node in a process of its own, till stdin ends; then it prints its incidents.

Arguments: HOME MESH NAME OWN_PORT OTHER_PORT. It has the timings of the preset lan, so it would soon suspect others.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.node.control.mesh import Node, has_reported_all, wait_for
from zmesh.base.config import PRESETS
from zmesh.base.model import now_ms
from zmesh.security.keystore import Keystore


def main(home: str, mesh: str, name: str, own_port: str, port: str) -> None:
    claim = Keystore(Path(home), mesh).claim(name, client=False, now_ms=now_ms())
    with Node(claim.identity, port=int(own_port), timings=PRESETS["lan"].timings) as node:
        node.plane.dial([("127.0.0.1", int(port))], True)
        sys.stdin.read()
        wait_for(lambda: has_reported_all(node), "nobody is under suspicion as a stranger")
        for incident in node.incidents():
            print(incident.kind, incident.source, incident.reason)
    claim.release()


if __name__ == "__main__":
    main(*sys.argv[1:])
