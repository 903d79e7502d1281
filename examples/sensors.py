"""Sensors publish readings. A watcher first gets each sensor's latest reading, and then every new reading.

zmesh-node --agent examples/sensors.py                  # runs the subscriber warn_of_frost
python examples/sensors.py measure                      # in a second terminal
python examples/sensors.py watch 'sensors.*.temp'       # in a third terminal, on any machine of the mesh
"""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass

import zmesh

SENSORS = {"sensors.hall.temp": (20.0, "°C"), "sensors.roof.temp": (-0.2, "°C"), "sensors.hall.humidity": (55.0, "%")}
mesh = zmesh.connect()


@dataclass
class Reading:
    value: float
    unit: str


def read_sensor(name: str) -> Reading:
    """Simulate a sensor driver, which blocks until the measurement is ready."""
    time.sleep(0.15)
    lowest, unit = SENSORS[name]
    return Reading(round(lowest + time.time() % 10 / 10, 1), unit)


def publish_readings() -> None:
    for name in SENSORS:
        mesh.topic(name, Reading).publish(read_sensor(name), retain=True)


def measure() -> None:
    publish_readings()
    print(f"measuring: {', '.join(SENSORS)}")
    while True:
        publish_readings()


def watch(pattern: str) -> None:
    with mesh.topic(pattern, Reading).subscribe(last_values=True) as events:
        print(f"watching {pattern}: Ctrl-C ends it")
        for event in events:
            print(f"{event.topic} {event.value.value} {event.value.unit}{' (retained)' if event.retained else ''}")


@zmesh.subscriber("sensors.*.temp", queue="alarms")
def warn_of_frost(event: zmesh.Event[Reading]) -> None:
    """Warn of temperatures below zero. The queue group delivers each reading to only one worker."""
    if event.value.value < 0:
        print(f"frost at {event.topic}")


if __name__ == "__main__":
    try:
        match sys.argv[1:]:
            case ["measure"]:
                measure()
            case ["watch", wanted]:
                watch(wanted)
            case _:
                sys.exit(__doc__)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
