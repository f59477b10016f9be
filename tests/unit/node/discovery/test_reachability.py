"""How a peer learns whether it is dialable. Only answers change the verdict, and each change is reported.

The peer asks others to *dial back*. Each answers whether that worked, and at which host it saw the peer. The result is
a `Reach`: the addresses to announce if the peer is dialable, and otherwise the *relays* through which others can call
it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager

import pytest
from multiaddr import Multiaddr

from swarm import events
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.nat.dialback import DialledBack
from swarm.net.offered import parse_announced
from swarm.net.transport import StreamLostError
from swarm.net.wire import MAX_RELAYS
from swarm.node.discovery.reachability import ARRIVAL_LIMIT_S, RECHECK_S, RECHECK_SOON_S, Reach, ReachabilityCheck
from tests.async_tests import in_virtual_time

ME = Identity.generate().peer_id
OTHERS = [Identity.generate().peer_id for _ in range(6)]
OUTER_HOST = "198.51.100.7"
LAN_ADDRESS = f"/ip4/192.168.1.2/tcp/31337/p2p/{ME}"
OUTER_ADDRESS = f"/ip4/{OUTER_HOST}/tcp/31337/p2p/{ME}"
REACHED = DialledBack(OUTER_HOST, has_libp2p=True, has_lane=True)
NOT_REACHED = DialledBack(OUTER_HOST, has_libp2p=False, has_lane=False)


class FakeTransport:
    """A transport with a `ReachabilityCheck` on top, on which other peers answer as the test decides."""

    peer_id = ME
    proxy = ""
    tunnelled: Sequence[PeerId] = ()
    """The peers that are connected through the proxy."""
    outside: Sequence[Multiaddr] = ()
    """The addresses that the check has told the transport to offer for direct connections."""

    def __init__(self, announced_hosts: Sequence[str] = (), *, is_bootstrap_node: bool = False) -> None:
        self.own_address = LAN_ADDRESS
        self.answers: dict[PeerId, DialledBack] = {}
        """Each peer's answer. A peer that is missing here is silent."""
        self.peers_on_this_machine: set[PeerId] = set()
        self.asked_peers: list[PeerId] = []
        self.asked_ports: Sequence[int] = ()
        self.events: list[events.AnyEvent] = []
        self.check = ReachabilityCheck(
            self, self.events.append, parse_announced(announced_hosts), is_entry=is_bootstrap_node
        )

    def let_all_answer(self, answer: DialledBack) -> None:
        self.answers = dict.fromkeys(OTHERS, answer)

    @property
    def reported_verdicts(self) -> list[str]:
        return [event.how for event in self.events if isinstance(event, events.Reachable)]

    async def addresses(self) -> tuple[Multiaddr, ...]:
        return (Multiaddr(self.own_address),)

    async def connected(self) -> dict[PeerId, bool]:
        return {peer: peer not in self.peers_on_this_machine for peer in self.answers}

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        self.asked_peers.append(peer)
        self.asked_ports = ports
        if peer not in self.answers:
            raise StreamLostError("silent")
        return self.answers[peer]


@asynccontextmanager
async def keep_checking(
    transport: FakeTransport,
    askable: Sequence[PeerId] = OTHERS,
    undialable: Callable[[], Mapping[PeerId, float]] = dict,
) -> AsyncIterator[list[Reach]]:
    """Repeat the check in the background, and yield a list that receives each changed result."""
    changes: list[Reach] = []
    task = asyncio.create_task(transport.check.keep(lambda: askable, changes.append, undialable))
    try:
        yield changes
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
def transport() -> FakeTransport:
    return FakeTransport()


@in_virtual_time
async def test_a_first_peer_with_nobody_to_ask_counts_as_dialable_until_somebody_answers(
    transport: FakeTransport,
) -> None:
    reach = await transport.check.ask([ME])
    assert reach == Reach(is_dialable=True, addresses=(LAN_ADDRESS,), relays=())
    assert transport.asked_peers == []
    assert transport.reported_verdicts == ["unknown"]

    transport.let_all_answer(NOT_REACHED)
    reach = await transport.check.ask(OTHERS[:1])
    assert not reach.is_dialable
    assert transport.reported_verdicts == ["unknown", "behind NAT"]


@in_virtual_time
async def test_a_peer_behind_a_proxy_asks_nobody_and_keeps_its_relays_while_the_proxy_is_down(
    transport: FakeTransport,
) -> None:
    relay = OTHERS[0]
    proxied_reach = Reach(is_dialable=False, addresses=(), relays=(relay,), is_proxied=True)
    transport.let_all_answer(REACHED)

    transport.proxy = "proxy.example:3128"
    transport.tunnelled = [relay]
    assert await transport.check.ask(OTHERS) == proxied_reach

    transport.tunnelled = []
    assert await transport.check.ask(OTHERS) == proxied_reach
    assert transport.asked_peers == []

    transport.proxy = ""
    reach = await transport.check.ask(OTHERS)
    assert reach.is_dialable
    assert transport.reported_verdicts == ["through a proxy", "direct"]


@in_virtual_time
async def test_undialable_peer_announces_relays_and_no_address(transport: FakeTransport) -> None:
    transport.let_all_answer(NOT_REACHED)

    reach = await transport.check.ask(OTHERS)

    assert reach == Reach(is_dialable=False, addresses=(), relays=tuple(OTHERS[:MAX_RELAYS]), host=OUTER_HOST)


@in_virtual_time
async def test_a_forwarded_port_is_announced_where_others_see_it(transport: FakeTransport) -> None:
    transport.let_all_answer(REACHED)

    reach = await transport.check.ask(OTHERS[:2])

    assert reach == Reach(is_dialable=True, addresses=(OUTER_ADDRESS, LAN_ADDRESS), relays=(), host=OUTER_HOST)
    assert transport.reported_verdicts == ["direct"]
    assert transport.outside == [Multiaddr(OUTER_ADDRESS)]


@in_virtual_time
async def test_configured_host_is_announced_first_and_its_port_is_checked() -> None:
    transport = FakeTransport(announced_hosts=["example.org:443", "/ip4/198.51.100.9"])
    by_name = f"/dns/example.org/tcp/443/p2p/{ME}"
    by_number = f"/ip4/198.51.100.9/tcp/31337/p2p/{ME}"

    transport.let_all_answer(REACHED)
    reach = await transport.check.ask(OTHERS[:2])
    assert reach.addresses == (by_name, by_number, LAN_ADDRESS)
    assert reach.shown_address == by_name
    assert transport.asked_ports == [443]

    transport.let_all_answer(NOT_REACHED)
    reach = await transport.check.ask(OTHERS[:2])
    assert not reach.is_dialable
    assert reach.addresses == ()


def test_people_are_shown_the_address_where_others_see_this_peer() -> None:
    docker_bridge = f"/ip4/172.17.0.1/tcp/31337/p2p/{ME}"
    loopback = f"/ip6/::1/tcp/31337/p2p/{ME}"

    seen_from_outside = Reach(is_dialable=True, addresses=(docker_bridge, OUTER_ADDRESS), relays=(), host=OUTER_HOST)
    not_seen_yet = Reach(is_dialable=True, addresses=(loopback, LAN_ADDRESS), relays=())
    behind_nat = Reach(is_dialable=False, addresses=(), relays=())

    assert seen_from_outside.shown_address == OUTER_ADDRESS
    assert not_seen_yet.shown_address == LAN_ADDRESS
    assert behind_nat.shown_address == ""


@in_virtual_time
async def test_missing_answers_change_nothing_and_a_change_is_reported_once(transport: FakeTransport) -> None:
    transport.let_all_answer(NOT_REACHED)
    await transport.check.ask(OTHERS[:1])

    async with keep_checking(transport) as changes:
        transport.answers = {}
        await asyncio.sleep(RECHECK_S + 1)
        assert changes == []
        assert transport.check.reach.relays == (OTHERS[0],)

        # The user has now forwarded the port. After silence, the peer asks again soon.
        transport.let_all_answer(REACHED)
        await asyncio.sleep(RECHECK_SOON_S + 1)
        (new_reach,) = changes
        assert new_reach.is_dialable
        assert new_reach.relays == ()

        await asyncio.sleep(5 * RECHECK_S)
        assert changes == [new_reach]
        assert transport.reported_verdicts == ["behind NAT", "direct"]


@in_virtual_time
async def test_relay_that_lost_its_parked_stream_is_replaced_soon(transport: FakeTransport) -> None:
    relay = OTHERS[0]
    transport.let_all_answer(NOT_REACHED)
    await transport.check.ask([relay])

    async with keep_checking(transport) as changes:
        await asyncio.sleep(1.0)

        # The node calls `doubt` whenever a stream that it keeps open at a relay is lost.
        del transport.answers[relay]
        for _ in range(3):
            transport.check.doubt()
        await asyncio.sleep(RECHECK_SOON_S + 1)
        (new_reach,) = changes
        assert new_reach.relays
        assert relay not in new_reach.relays

        # Afterwards, it returns to the usual interval.
        transport.asked_peers.clear()
        await asyncio.sleep(RECHECK_S - 1)
        assert transport.asked_peers == []


@in_virtual_time
async def test_relays_that_are_all_gone_at_once_are_replaced_by_others(transport: FakeTransport) -> None:
    transport.let_all_answer(NOT_REACHED)
    old_reach = await transport.check.ask(OTHERS[:MAX_RELAYS])

    async with keep_checking(transport) as changes:
        await asyncio.sleep(1.0)
        for relay in old_reach.relays:
            del transport.answers[relay]
        transport.check.doubt()
        await asyncio.sleep(6 * RECHECK_SOON_S)

    assert changes
    assert changes[0].relays
    assert set(changes[0].relays).isdisjoint(old_reach.relays)


@in_virtual_time
async def test_dial_back_from_the_same_machine_counts_only_on_loopback(transport: FakeTransport) -> None:
    local_peers = OTHERS[:3]
    remote_peer = OTHERS[3]
    transport.peers_on_this_machine = set(local_peers)

    # A local peer's success proves nothing, but its failure counts.
    for answer in (REACHED, NOT_REACHED, REACHED):
        transport.let_all_answer(answer)
        await transport.check.ask(local_peers)
    assert transport.reported_verdicts == ["unknown", "behind NAT", "unknown"]

    # One remote failure overrules all local successes, now and later.
    transport.answers[remote_peer] = NOT_REACHED
    assert not (await transport.check.ask([*local_peers, remote_peer])).is_dialable
    assert not (await transport.check.ask(local_peers)).is_dialable

    # A peer that listens only on loopback is meant for a run on one machine.
    transport.own_address = f"/ip4/127.0.0.1/tcp/31337/p2p/{ME}"
    await transport.check.ask(local_peers)
    assert transport.reported_verdicts[-1] == "direct"


@in_virtual_time
async def test_a_living_peer_behind_nat_corrects_the_verdict_both_ways(transport: FakeTransport) -> None:
    """A peer behind NAT would connect to this one if it could. So if a living one does not, nobody can."""
    local_peer, peer_behind_nat = OTHERS[:2]
    transport.peers_on_this_machine = {local_peer}
    transport.answers = {local_peer: REACHED}
    await transport.check.ask([local_peer])
    is_alive = asyncio.Event()

    def get_announcement_times() -> dict[PeerId, float]:
        return {peer_behind_nat: asyncio.get_running_loop().time() if is_alive.is_set() else 0.0}

    async with keep_checking(transport, askable=[local_peer], undialable=get_announcement_times):
        await asyncio.sleep(3 * ARRIVAL_LIMIT_S)
        assert transport.reported_verdicts == ["unknown"], "a dead peer would dial nobody"

        is_alive.set()
        await asyncio.sleep(5 * RECHECK_S)
        assert transport.check.reach == Reach(is_dialable=False, addresses=(LAN_ADDRESS,), relays=(local_peer,))

        transport.answers[peer_behind_nat] = REACHED
        await asyncio.sleep(2 * RECHECK_SOON_S)
        assert transport.reported_verdicts == ["unknown", "behind NAT", "direct"]


@in_virtual_time
async def test_one_missed_dial_back_changes_nothing(transport: FakeTransport) -> None:
    transport.let_all_answer(REACHED)
    await transport.check.ask(OTHERS)

    # Dialling back fails for one second.
    transport.let_all_answer(NOT_REACHED)
    asyncio.get_running_loop().call_later(1, transport.let_all_answer, REACHED)
    await transport.check.ask(OTHERS)

    assert transport.reported_verdicts == ["direct"]


@in_virtual_time
async def test_a_bootstrap_node_stays_dialable() -> None:
    transport = FakeTransport(is_bootstrap_node=True)
    transport.let_all_answer(NOT_REACHED)

    reach = await transport.check.ask(OTHERS)

    assert reach == Reach(is_dialable=True, addresses=(LAN_ADDRESS,), relays=())


@pytest.mark.parametrize(("seen_host", "warning_count"), [("2001:db8::7", 1), (OUTER_HOST, 0)], ids=["IPv6", "IPv4"])
@in_virtual_time
async def test_peer_is_warned_once_if_it_connects_over_ipv6_but_listens_on_ipv4(
    transport: FakeTransport, seen_host: str, warning_count: int
) -> None:
    transport.answers = {OTHERS[0]: DialledBack(seen_host, has_libp2p=False, has_lane=False)}

    for _ in range(2):
        reach = await transport.check.ask(OTHERS[:1])
        assert not reach.is_dialable

    warnings = [event.text for event in transport.events if isinstance(event, events.Note) and event.is_warning]
    assert len(warnings) == warning_count
    assert all("enters over IPv6 and listens on IPv4 only" in warning for warning in warnings)
