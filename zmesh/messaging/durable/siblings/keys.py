"""``SiblingKeys``: opens the durable messages that were sealed for an agent's former node on this machine."""

from __future__ import annotations

from collections.abc import Iterable

from zmesh.errors import Refused
from zmesh.messaging.durable.siblings.stopped import MachineJournals, may_share_inboxes
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.crypto.sealing import Sealer, sealed_readers


class SiblingKeys:
    """Uses only the keys of this machine's nodes, which are in the same home directory and have the same rights."""

    def __init__(self, runtime: NodeRuntime, machine: MachineJournals | None) -> None:
        self._runtime = runtime
        self._machine = machine
        self._sealers: dict[str, Sealer] = {}

    def reader_of(self, sealed: bytes) -> str | None:
        """The sibling for which a payload is sealed, if any."""
        return next((name for name in sealed_readers(sealed) if may_share_inboxes(self._runtime.node_id, name)), None)

    async def open(self, sender: str, payloads: Iterable[bytes], purpose: str) -> list[bytes]:
        """Decrypt payloads that are sealed for this node or its siblings. Raises ``Refused``."""
        opened = []
        for payload in payloads:
            sealer = await self._sealer_of(self.reader_of(payload))
            opened.append(sealer.open_from(sender, payload, purpose))
        return opened

    async def _sealer_of(self, name: str | None) -> Sealer:
        own = self._runtime.sealer
        if own is None:
            raise Refused("this node has no keys for end-to-end encryption")
        if name is None:
            return own
        if name not in self._sealers:
            identity = None if self._machine is None else await self._machine.identity_of(name)
            if identity is None:
                raise Refused(f"it was sealed for {name}, whose keys cannot be read: restore that node's directory")
            self._sealers[name] = own.with_identity(identity)
        return self._sealers[name]
