"""The end of the HTTP session that the clients of etcd and Consul use."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.certificates import CertificateAuthority
from tests.support.real_meshes import LOOPS, PATIENCE_S, in_loop
from zmesh.base.config import TlsFiles
from zmesh.base.http.session import HttpSession


def begin_response(listener, context):
    """Accept a request, and send the start of an endless response. The connection is not read again."""
    connection = context.wrap_socket(listener.accept()[0], server_side=True)
    connection.recv(4096)
    connection.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    return connection


@pytest.mark.parametrize("loop", LOOPS)
@in_loop
async def test_closing_leaves_no_socket_open_although_the_server_does_not_confirm_the_end_of_tls(loop, tmp_path):
    ca = CertificateAuthority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.issue("server"))
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(PATIENCE_S)
        accepted = pool.submit(begin_response, listener, context)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        session = HttpSession(url, TlsFiles(ca.path))
        response = await session.request("GET", url, b"", {})
        descriptor = response.connection.transport.get_extra_info("socket").fileno()
        with await asyncio.wrap_future(accepted):
            response.close()
            await session.close()
            with pytest.raises(OSError, match="Bad file descriptor"):
                os.fstat(descriptor)
