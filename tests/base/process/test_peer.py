"""Who is at the other end of a Unix socket."""

import os
import socket
import struct
from types import SimpleNamespace

from zmesh.base.system import PeerProcess


def test_the_kernel_names_this_process():
    one, other = socket.socketpair()
    with one, other:
        assert PeerProcess.of(one) == (os.getpid(), os.geteuid())
        assert PeerProcess.of(one).is_ours


def test_a_user_id_may_have_all_32_bits():
    """Only root could become such a user, so the kernel's answer is written out."""
    connection = SimpleNamespace(getsockopt=lambda *_: struct.pack("=iLL", 7, 3_456_789_012, 0))
    assert PeerProcess.of(connection) == (7, 3_456_789_012)
