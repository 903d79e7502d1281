"""Shows whether an object is freed without the cycle collector."""

import gc
import weakref

import pytest

from tests.support.real_meshes import until

images = []


class Image:
    """Stands for a large object."""

    def __init__(self):
        images.append(weakref.ref(self))


@pytest.fixture(autouse=True)
def without_cycle_collector():
    images.clear()
    gc.disable()
    yield
    gc.enable()


async def freed(what, patience_s=2.0):
    await until(lambda: images and not any(image() for image in images), f"{what} has freed its images", patience_s)
    images.clear()


def plain() -> None:
    _image = Image()
    raise ConnectionError("the service is down")
