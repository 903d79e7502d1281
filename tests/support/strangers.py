"""A test that looks up a name, or dials a port where anybody may listen, fails, and reaches nobody.

Tests get their ports from the kernel, from ``free_port`` or from a node that listens on port 0, and none of those is
below ``FIRST_OWN_PORT``. This sees Python's sockets and ZeroMQ's in the test's process, not uvloop's or a child's.
"""

import errno
import ipaddress
import socket

import pytest
import zmq

FIRST_OWN_PORT = 10_000
OWN_NAMES = (None, "", "localhost")

found = []
real_look_up, real_zmq_connect = socket.getaddrinfo, zmq.Socket.connect


def address_of(host):
    try:
        return ipaddress.ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return None


def look_up(host, *arguments, **options):
    name = host.decode() if isinstance(host, bytes) else host
    if name not in OWN_NAMES and address_of(name) is None:
        found.append(f"looked up {name!r}")
        raise socket.gaierror(socket.EAI_NONAME, "tests look up no names")
    return real_look_up(host, *arguments, **options)


def is_refused(host, port):
    address = address_of(host)
    is_here = host in OWN_NAMES or (address is not None and (address.is_loopback or address.is_unspecified))
    if is_here and port >= FIRST_OWN_PORT:
        return False
    found.append(f"dialled {host}:{port}")
    return True


def guarded(real):
    def connect(self, address):
        is_tcp = self.family in (socket.AF_INET, socket.AF_INET6) and self.type == socket.SOCK_STREAM
        if is_tcp and is_refused(*address[:2]):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "tests dial only their own ports")
        return real(self, address)

    return connect


def zmq_connect(self, address):
    host, _, port = str(address).removeprefix("tcp://").rpartition(":")
    if str(address).startswith("tcp://") and port.isdecimal() and is_refused(host, int(port)):
        address = "inproc://nobody"
    return real_zmq_connect(self, address)


socket.getaddrinfo = look_up
socket.socket.connect = guarded(socket.socket.connect)
socket.socket.connect_ex = guarded(socket.socket.connect_ex)
zmq.Socket.connect = zmq_connect


@pytest.fixture(autouse=True)
def no_stranger_is_dialled():
    found.clear()
    yield
    if found:
        pytest.fail(f"the test {', '.join(dict.fromkeys(found))}: use a port of free_port()", pytrace=False)
