"""Port forwarding, against a stand-in router on loopback."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarm.net.router import forwarding
from swarm.net.router.forwarding import LEASE_S, Forwarding
from swarm.net.router.gateway import PortMapping, RouterError, default_router
from swarm.net.router.upnp import MAX_ANSWER_BYTES
from tests.stand_in_router import SWITCHED_OFF, StandInRouter

OUTER = "203.0.113.7"
PORT = 24_000


@pytest.fixture
def router() -> Iterator[StandInRouter]:
    with StandInRouter(OUTER) as running:
        yield running


@pytest.mark.parametrize(
    ("name", "upnp_error", "outer"), [("NAT-PMP", 0, PORT + 1), ("UPnP", 0, PORT), ("UPnP", 725, PORT)]
)
def test_a_mapping_lasts_as_long_as_the_node(router: StandInRouter, name: str, upnp_error: int, outer: int) -> None:
    async def scenario() -> None:
        async with Forwarding(PORT, lambda: router.gateway, reported.append) as kept:
            assert kept.mapping == PortMapping(OUTER, outer, LEASE_S)
            assert router.mappings == {outer: ("127.0.0.1", PORT)}

    reported: list[str] = []
    router.nat_pmp_answer, router.upnp_error = SWITCHED_OFF if name == "UPnP" else None, upnp_error
    asyncio.run(scenario())
    assert not router.mappings
    assert name in reported[-1]


def test_a_router_that_has_forgotten_is_asked_again(router: StandInRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with Forwarding(PORT, lambda: router.gateway, lambda text: None), asyncio.timeout(20):
            router.mappings.clear()
            while not router.mappings:  # noqa: ASYNC110 - another thread fills it
                await asyncio.sleep(0.01)

    monkeypatch.setattr(forwarding, "_RENEW_S", 0.05)
    monkeypatch.setattr(forwarding, "_MIN_RENEW_S", 0.05)
    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("field", "value", "cause"),
    [
        ("upnp_error", 718, "NAT-PMP: switched off; UPnP: the port leads to another machine"),
        ("nat_pmp_answer", b"\0", "NAT-PMP: a malformed answer"),
        ("location", "", "UPnP: a malformed"),
        ("description", "<root", "malformed"),
        ("description", '<!DOCTYPE r [<!ENTITY a "b">]><r>&a;</r>', "malformed"),
        pytest.param("description", " " * (MAX_ANSWER_BYTES + 1), "too long", id="long"),
        ("outer_host", "", "no connection to the internet"),
    ],
)
def test_refusal_or_bad_answer_of_the_router_is_reported(
    router: StandInRouter, field: str, value: object, cause: str
) -> None:
    router.nat_pmp_answer, router.upnp_error = SWITCHED_OFF, 606
    setattr(router, field, value)
    reported = asyncio.run(_refused(router))
    assert cause in reported
    assert f"forward TCP port {PORT}" in reported


def test_requests_go_to_the_routers_address_only(router: StandInRouter) -> None:
    router.nat_pmp_answer, router.location = SWITCHED_OFF, router.location.replace("127.0.0.1", "localhost")
    assert "not the router's" in asyncio.run(_refused(router))


def test_the_router_is_that_of_the_best_default_route(tmp_path: Path) -> None:
    routes = tmp_path / "route"
    with pytest.raises(RouterError, match="no IPv4 router"):
        default_router(routes)
    routes.write_text(
        "Iface Destination Gateway Flags RefCnt Use Metric Mask\n"
        "wlan0 00000000 0100000A 0003 0 0 600 00000000\n"
        "eth0 00000000 0101A8C0 0003 0 0 100 00000000\n"
        "eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF\n"
    )
    assert default_router(routes).host == "192.168.1.1"


def test_a_mac_asks_its_route_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(["   route to: default\n    gateway: 192.168.1.1\n  interface: en0\n", "  interface: utun3\n"])
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.setattr("subprocess.check_output", lambda *_, **__: next(answers))
    assert default_router(tmp_path / "none").host == "192.168.1.1"
    with pytest.raises(RouterError, match="no IPv4 router"):
        default_router(tmp_path / "none")


async def _refused(router: StandInRouter) -> str:
    reported: list[str] = []
    async with Forwarding(PORT, lambda: router.gateway, reported.append) as kept:
        assert kept.mapping is None
        assert not router.mappings
    return reported[-1]
