"""Typed settings that any script can change, and that running programs pick up at once. Start `zmesh-node` first.

python examples/shared_settings.py watch        # in one terminal
python examples/shared_settings.py raise 10     # in others, on any machine of the mesh
zmesh state put limits '{"rate": 5}' --strong   # or from a shell

Restart the node at any time: the watch continues with the current value.
"""

import sys
from dataclasses import dataclass, replace

import zmesh


@dataclass
class Limits:
    """The settings. They are stored as JSON."""

    rate: int = 100
    burst: int = 10


mesh = zmesh.connect()
limits = mesh.state.strong("limits", Limits)


def watch() -> None:
    """Print the settings whenever they change."""
    for current in limits.watch():
        print(current or Limits())


def raise_rate(amount: int) -> None:
    """Change one field. The lock keeps two scripts from overwriting each other's changes."""
    with mesh.coordinator.lock("limits"):
        current = limits.get() or Limits()
        limits.put(replace(current, rate=current.rate + amount))


if __name__ == "__main__":
    try:
        match sys.argv[1:]:
            case ["watch"]:
                watch()
            case ["raise", amount] if amount.isdecimal():
                raise_rate(int(amount))
            case _:
                sys.exit(__doc__)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
