"""The release 0.4 reads the values that today's nodes send, and the other way round."""

import datetime
import subprocess
import sys

from tests.support.real_fixtures import source_of
from zmesh.functions.signatures import Signature

DEFINITIONS = """
import datetime, pydantic

class Credit(pydantic.BaseModel):
    cents: int

class Debit(pydantic.BaseModel):
    cents: int

def book(entry: Credit | Debit, at: datetime.datetime, note=None): ...
"""
ECHO = """
import os, sys, zmesh
from zmesh.functions.signatures import Signature
assert zmesh.__file__.startswith(os.getcwd())
signature = Signature(book)
sys.stdout.buffer.write(signature.pack_arguments((), signature.read_arguments(sys.stdin.buffer.read())))
"""


def test_0_4_reads_offsets_and_class_names_as_it_read_values_without_them(tmp_path):
    names = {"__name__": __name__}
    exec(DEFINITIONS, names)  # noqa: S102  # both programs need them
    signature = Signature(names["book"])
    at = datetime.datetime.fromisoformat("2031-01-01T00:30:00.999999+14:00")
    payload = signature.pack_arguments((names["Debit"](cents=5), at, at), {})
    source = source_of("24b7f1a7", tmp_path)
    command = [sys.executable, "-c", DEFINITIONS + ECHO]
    echoed = subprocess.run(command, input=payload, cwd=source, capture_output=True, check=True).stdout
    assert signature.read_arguments(echoed) == {"entry": names["Credit"](cents=5), "at": at, "note": at}
