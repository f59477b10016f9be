"""Asking a home router to forward a port, against a stand-in router on loopback.

A node tries the protocol NAT-PMP first, and then UPnP.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarm.net.router import forwarding as forwarding_module
from swarm.net.router.forwarding import LEASE_S, Forwarding
from swarm.net.router.gateway import PortMapping, RouterError, default_router
from swarm.net.router.upnp import MAX_ANSWER_BYTES
from tests.async_tests import in_real_time
from tests.stand_in_router import SWITCHED_OFF, StandInRouter

OUTER_HOST = "203.0.113.7"
PORT = 24_000
# UPnP's error codes.
NO_ERROR = 0
NOT_AUTHORISED = 606
PORT_IS_TAKEN = 718
ONLY_PERMANENT_LEASES = 725


@pytest.fixture
def router() -> Iterator[StandInRouter]:
    with StandInRouter(OUTER_HOST) as running_router:
        yield running_router


async def get_failure_notice(router: StandInRouter) -> str:
    """Check that forwarding fails, and return what the user is told."""
    notices: list[str] = []
    async with Forwarding(PORT, lambda: router.gateway, notices.append) as forwarding:
        assert forwarding.mapping is None
        assert not router.mappings
    return notices[-1]


@pytest.mark.parametrize(
    ("protocol", "upnp_error", "outer_port"),
    [
        pytest.param("NAT-PMP", NO_ERROR, PORT + 1, id="NAT-PMP, where the router picks another port"),
        pytest.param("UPnP", NO_ERROR, PORT, id="UPnP"),
        pytest.param("UPnP", ONLY_PERMANENT_LEASES, PORT, id="UPnP without time limits"),
    ],
)
@in_real_time
async def test_a_mapping_lasts_as_long_as_the_node(
    router: StandInRouter, protocol: str, upnp_error: int, outer_port: int
) -> None:
    router.upnp_error = upnp_error
    if protocol == "UPnP":
        router.nat_pmp_answer = SWITCHED_OFF
    notices: list[str] = []

    async with Forwarding(PORT, lambda: router.gateway, notices.append) as forwarding:
        assert forwarding.mapping == PortMapping(OUTER_HOST, outer_port, LEASE_S)
        assert router.mappings == {outer_port: ("127.0.0.1", PORT)}

    assert not router.mappings
    assert protocol in notices[-1]


@in_real_time
async def test_a_router_that_has_forgotten_is_asked_again(
    router: StandInRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding_module, "_RENEW_S", 0.05)
    monkeypatch.setattr(forwarding_module, "_MIN_RENEW_S", 0.05)
    async with Forwarding(PORT, lambda: router.gateway, notify=lambda text: None):
        router.mappings.clear()

        async with asyncio.timeout(20):
            while not router.mappings:  # noqa: ASYNC110 - another thread fills it
                await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("attribute", "value", "cause"),
    [
        ("upnp_error", PORT_IS_TAKEN, "NAT-PMP: switched off; UPnP: the port leads to another machine"),
        ("nat_pmp_answer", b"\0", "NAT-PMP: a malformed answer"),
        ("location", "", "UPnP: a malformed"),
        ("description", "<root", "malformed"),
        ("description", '<!DOCTYPE r [<!ENTITY a "b">]><r>&a;</r>', "malformed"),
        pytest.param("description", " " * (MAX_ANSWER_BYTES + 1), "too long", id="long"),
        ("outer_host", "", "no connection to the internet"),
    ],
)
@in_real_time
async def test_refusal_or_bad_answer_of_the_router_is_reported(
    router: StandInRouter, attribute: str, value: object, cause: str
) -> None:
    # Both protocols refuse, and each case then replaces one of the router's answers.
    router.nat_pmp_answer = SWITCHED_OFF
    router.upnp_error = NOT_AUTHORISED
    setattr(router, attribute, value)

    notice = await get_failure_notice(router)

    assert cause in notice
    assert f"forward TCP port {PORT}" in notice


@in_real_time
async def test_requests_go_to_the_routers_address_only(router: StandInRouter) -> None:
    router.nat_pmp_answer = SWITCHED_OFF
    router.location = router.location.replace("127.0.0.1", "localhost")

    assert "not the router's" in await get_failure_notice(router)


def test_the_router_is_that_of_the_default_route_with_the_lowest_metric(tmp_path: Path) -> None:
    # Linux writes addresses backwards in hexadecimal, so 0101A8C0 is 192.168.1.1.
    routing_table = tmp_path / "route"
    routing_table.write_text(
        "Iface Destination Gateway Flags RefCnt Use Metric Mask\n"
        "wlan0 00000000 0100000A 0003 0 0 600 00000000\n"
        "eth0 00000000 0101A8C0 0003 0 0 100 00000000\n"
        "eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF\n"
    )

    assert default_router(routing_table).host == "192.168.1.1"


def test_machine_without_a_routing_table_has_no_router(tmp_path: Path) -> None:
    with pytest.raises(RouterError, match="no IPv4 router"):
        default_router(tmp_path / "missing")


def pretend_to_be_a_mac(monkeypatch: pytest.MonkeyPatch, route_output: str) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.setattr("subprocess.check_output", lambda *args, **kwargs: route_output)


def test_a_mac_asks_its_route_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_to_be_a_mac(monkeypatch, route_output="   route to: default\n    gateway: 192.168.1.1\n  interface: en0\n")

    assert default_router(tmp_path / "missing").host == "192.168.1.1"


def test_a_mac_whose_default_route_is_a_vpn_has_no_router(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_to_be_a_mac(monkeypatch, route_output="  interface: utun3\n")

    with pytest.raises(RouterError, match="no IPv4 router"):
        default_router(tmp_path / "missing")
