"""Freed memory goes back to the system."""

import platform
import subprocess
import sys

import pytest

PROGRAM = """
from zmesh.base.process.memory import return_freed_memory

def resident_pages():
    return int(open("/proc/self/statm").read().split()[1])

blocks = [b"x" * (20_000 + extra) for extra in range(2000)]
del blocks[:-1]  # the last one keeps the heap from shrinking
before = resident_pages()
return_freed_memory()
print(before - resident_pages())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries decide by themselves")
def test_pages_in_the_middle_of_the_heap_are_returned():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert int(done.stdout) > 100
