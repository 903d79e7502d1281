"""Fetch vibration samples from every machine as numpy arrays, and print each machine's loudest frequency.

zmesh-node --agent examples/telemetry.py       # on each machine with a sensor
python examples/telemetry.py                   # on any machine of the mesh
"""

import time
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

import zmesh

RATE_HZ = 8000


@dataclass
class Recording:
    rate_hz: int
    samples: npt.NDArray[np.float32]  # The array has one row for each of the three axes.


@zmesh.function(concurrency=1)  # The sensor can only make one recording at a time.
def record(seconds: float = 1.0) -> Recording:
    """Simulate a sensor that records noise and a 50 Hz hum. Replace this code to read a real sensor."""
    at = time.time() % 1 + np.arange(int(seconds * RATE_HZ)) / RATE_HZ
    noise = np.random.default_rng().normal(size=(3, at.size))
    return Recording(RATE_HZ, (np.sin(2 * np.pi * 50 * at) + noise).astype(np.float32))


@zmesh.function
def loudest_hz(samples: npt.NDArray[np.float32], rate_hz: int) -> float:
    """Return the strongest frequency in the samples."""
    strength = np.abs(np.fft.rfft(samples)).sum(axis=0)
    return float(np.fft.rfftfreq(samples.shape[1], 1 / rate_hz)[np.argmax(strength)])


if __name__ == "__main__":
    mesh = zmesh.connect()
    for machine, found in mesh.remote(record).all(seconds=2).items():
        if isinstance(found, Exception):
            print(f"{machine}: {found}")
        else:
            hum = mesh.remote(loudest_hz)(found.samples, found.rate_hz)
            print(f"{machine}: {found.samples.size:,} samples, loudest at {hum:.0f} Hz")
