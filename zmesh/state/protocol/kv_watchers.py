"""An index from keys to the watchers that must hear of their changes."""

from __future__ import annotations

from zmesh.state.protocol.kv_store import (
    Get,
    Read,
)


class Watchers:
    """``of(key)`` finds the watchers of a key. Its cost depends on the key's own watchers, not on the number of all.

    The caller numbers the watchers.
    """

    __slots__ = ("_keys", "_lengths", "_prefixes", "_watched")

    def __init__(self) -> None:
        self._watched: dict[int, Read] = {}
        # These map each watched key or prefix to its watchers. The inner dictionaries serve as ordered sets.
        self._keys: dict[str, dict[int, None]] = {}
        self._prefixes: dict[str, dict[int, None]] = {}
        # This counts the watched prefixes by their length, so a key is looked up only once for each length.
        self._lengths: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._watched)

    def add(self, watcher: int, watched: Read) -> None:
        """Add a watcher of one key (``watched`` is a ``Get``), or of all keys with a prefix (a ``Range``)."""
        self._watched[watcher] = watched
        if isinstance(watched, Get):
            self._keys.setdefault(watched.key, {})[watcher] = None
            return
        if watched.prefix not in self._prefixes:
            length = len(watched.prefix)
            self._prefixes[watched.prefix] = {}
            self._lengths[length] = self._lengths.get(length, 0) + 1
        self._prefixes[watched.prefix][watcher] = None

    def remove(self, watcher: int) -> None:
        """Remove a watcher. Unknown numbers are ignored."""
        watched = self._watched.pop(watcher, None)
        if watched is None:
            return
        if isinstance(watched, Get):
            table = self._keys
            name = watched.key
        else:
            table = self._prefixes
            name = watched.prefix
        del table[name][watcher]
        if table[name]:
            return
        del table[name]
        if table is self._prefixes:
            self._lengths[len(name)] -= 1
            if not self._lengths[len(name)]:
                del self._lengths[len(name)]

    def of(self, key: str) -> list[int]:
        """Return the watchers of this key, and those of each watched prefix that it starts with."""
        found = list(self._keys.get(key, ()))
        for length in self._lengths:
            if length <= len(key):
                found += self._prefixes.get(key[:length], ())
        return found
