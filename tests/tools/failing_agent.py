"""For ``zmesh-node --agent``: agent 9, which fails at every message until the node's directory has a file ``well``."""

from __future__ import annotations

from pathlib import Path

import zmesh


class Failing:
    agent_id = 9
    capabilities = ("fail",)

    def __init__(self) -> None:
        self._directory = Path.cwd()

    def handle(self, message: zmesh.AgentMessage) -> None:
        if not (self._directory / "well").exists():
            raise ValueError(f"cannot do {message.payload.decode()}")
        (self._directory / f"did {message.payload.decode()}").touch()
