"""The dashboard behind nginx with TLS, configured as in the guide."""

import os
import re
import shutil
import socket
import subprocess
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect

import zmesh
from tests.gateway.support.browsers import PATIENCE_MS, chromium, open_view, opened
from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.threads import in_background
from tests.tools.programs import run_here, soon

pytestmark = pytest.mark.system

expect.set_options(timeout=PATIENCE_MS)

GUIDE = Path(__file__).parents[3] / "docs/guides/http-gateway.md"
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}{os.pathsep}/usr/sbin")
# Only the location comes from the guide. The rest keeps nginx in one process, and within the test's directory.
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate proxy.pem;
        ssl_certificate_key proxy.pem;
        {location}
    }}
}}
"""


@contextmanager
def nginx(directory, upstream):
    """Yield the address of a proxy for ``upstream``."""
    (location,) = re.findall(r"```nginx\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    # A socket that does not listen reserves the port. nginx can still bind it, because both set SO_REUSEADDR.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        _, port = reservation.getsockname()
        configuration = CONFIGURATION.format(port=port, location=location.replace("http://127.0.0.1:8080", upstream))
        (directory / "nginx.conf").write_text(configuration)
        with subprocess.Popen([NGINX, "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as process:
            try:
                # nginx writes this file once it listens.
                soon((directory / "nginx.pid").exists, "nginx does not start")
                yield f"https://127.0.0.1:{port}/"
            finally:
                process.terminate()


@zmesh.function(durable=True)
async def proofread(context: zmesh.Context) -> str:
    context.emit("page one")
    return "printed" if await context.input("Print it?", bool) else "dropped"


@asynccontextmanager
async def desk(home):
    async with gateway(home) as (network, client), client.get("/health") as health:
        await network.serve(proofread)
        yield network, str(health.url.origin())


@pytest.mark.skipif(NGINX is None, reason="there is no nginx here: apt-get install nginx-light")
def test_dashboard_works_behind_the_guides_nginx_with_tls(tmp_path):
    with in_background(desk(tmp_path)) as background:
        network, upstream = background.value
        (tmp_path / "proxy.pem").write_bytes(run_here("zmesh", "certificate", "127.0.0.1", home=tmp_path).stdout)
        with nginx(tmp_path, upstream) as url, chromium() as browser, opened(browser, ignore_https_errors=True) as page:
            requested = []
            page.on("request", lambda request: requested.append(request.url))
            page.goto(url)
            page.get_by_label("Token", exact=True).fill(new_token(network, "anna"))
            page.keyboard.press("Enter")

            open_view(page, "Agents")
            background.run(network.register_agent(capabilities=["latecomer"]))
            expect(page.locator("#agent-list")).to_contain_text("latecomer")
            assert requested.count(f"{url}v1/live") == 1

            open_view(page, "Functions", "proofread")
            page.get_by_role("button", name="Start as a job").click()
            # The job still waits, so a proxy that buffered the stream would hold this back.
            expect(page.locator("#job-output")).to_contain_text("page one")
            page.get_by_role("button", name="Yes").click()
            expect(page.locator("#job-result")).to_have_text("printed")
            open_view(page, "Audit log")
            expect(page.locator("#audit tr", has_text="jobs answer")).to_contain_text("token anna")

            page.get_by_role("button", name="Sign out").click()
            expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
            assert "latecomer" not in page.content()
    assert all(each.startswith(url) for each in requested)
