"""For ``zmesh-node --agent``: an agent whose every text would be a script if a page took it for HTML."""

from __future__ import annotations

from types import MappingProxyType

import zmesh

SCRIPT = "<img src=x onerror=\"document.title='taken'\">"


class Strange:
    agent_id = 13
    capabilities = (SCRIPT,)
    metadata = MappingProxyType({SCRIPT: SCRIPT})

    def handle(self, message: zmesh.AgentMessage) -> bytes:
        if message.payload == b"fail":
            raise ValueError(SCRIPT)
        return SCRIPT.encode()
