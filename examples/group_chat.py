"""A group chat: an actor keeps the transcript of each room, and a topic delivers new lines.

zmesh-node --agent examples/group_chat.py
python examples/group_chat.py lobby               # prints the transcript, and then each new line
python examples/group_chat.py lobby Hello all     # posts a line
"""

import sys
from dataclasses import dataclass, field

import zmesh

KEPT_LINES = 1000


@dataclass
class Line:
    number: int
    text: str


@zmesh.actor
@dataclass
class Room:
    lines: list[Line] = field(default_factory=list)

    @zmesh.function
    def post(self, context: zmesh.Context, text: str) -> None:
        line = Line(self.lines[-1].number + 1 if self.lines else 1, text)
        self.lines = [*self.lines, line][-KEPT_LINES:]
        context.publish_on_commit(f"room.{context.actor_key}", line)

    @zmesh.function(read_only=True)
    def transcript(self) -> list[Line]:
        return self.lines


def follow(mesh: zmesh.BlockingClient, room: str) -> None:
    """Print a room's transcript, and then each new line. Subscribing first ensures that no line is missed."""
    with mesh.topic(f"room.{room}", Line).subscribe() as events:
        transcript = mesh.remote(Room.transcript, key=room)()
        for line in transcript:
            print(line.text, flush=True)
        for event in events:
            if event.value not in transcript:
                print(event.value.text, flush=True)


if __name__ == "__main__":
    try:
        match sys.argv[1:]:
            case [room]:
                follow(zmesh.connect(), room)
            case [room, *words]:
                zmesh.connect().remote(Room.post, key=room)(" ".join(words))
            case _:
                sys.exit(__doc__)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(str(error))
