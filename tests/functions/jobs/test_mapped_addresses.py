"""Python 3.13 has changed the text of an IPv4-mapped address. A replay accepts the history of either version."""

from contextlib import nullcontext
from ipaddress import IPv6Address, IPv6Interface, IPv6Network

import pydantic
import pytest

import zmesh
from tests.functions.jobs.test_replay import on_rig
from tests.support.directed import serve
from zmesh import JobState
from zmesh.serialization.recording.canonical import canonical, hex_addresses

pytestmark = pytest.mark.computes

ADDRESS = IPv6Address("::ffff:1.2.3.4")


class Host(pydantic.BaseModel):
    address: IPv6Address


@pytest.mark.parametrize(
    ("value", "earlier_text"),
    [
        (ADDRESS, "::ffff:102:304"),
        (IPv6Address("::ffff:0.0.0.0"), "::ffff:0:0"),
        (IPv6Address("::ffff:192.168.0.1%eth0"), "::ffff:c0a8:1%eth0"),
        (IPv6Network("::ffff:10.0.0.0/104"), "::ffff:a00:0/104"),
        (IPv6Interface("::ffff:10.0.0.1/104"), "::ffff:a00:1/104"),
        (IPv6Address("2001:db8::1"), "2001:db8::1"),
    ],
)
def test_an_address_can_have_the_form_that_an_earlier_python_gave_it(value, earlier_text):
    with hex_addresses():
        assert canonical(value).endswith(earlier_text.encode())
    assert canonical(value).endswith(str(value).encode())


@pytest.mark.parametrize("was_hex", [True, False])
@on_rig
async def test_a_job_resumes_whichever_text_its_history_has(rig, was_hex):
    attempts = []

    def ban(address: IPv6Address) -> None:
        rig.tell("banned")

    @zmesh.function(durable=True)
    async def audit(host: Host) -> None:
        rig.tell("audited")

    async def job(context: zmesh.Context) -> str:
        with hex_addresses() if was_hex and not attempts else nullcontext():
            attempts.append(context.job_id)
            await context.step(ban, ADDRESS)
            await zmesh.as_step(ban)(ADDRESS)
            await (await context.network.remote(audit).spawn(Host(address=ADDRESS))).result()
        await context.input("Continue?")
        return await context.step(rig.tell, "done")

    await rig.start(job)
    await serve(rig.store, audit)
    await rig.until(JobState.ASKING)
    await rig.restart()
    assert (await rig.finish(), rig.effects) == ("done", ["banned", "banned", "audited", "done"])
