"""How a peer learns whether it is dialable. Only answers change the verdict, and each change is reported."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

from multiaddr import Multiaddr

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.nat.dialback import DialledBack
from swarm.net.offered import parse_announced
from swarm.net.transport import StreamLostError
from swarm.net.wire import MAX_RELAYS
from swarm.node.discovery.reachability import ARRIVAL_LIMIT_S, RECHECK_S, RECHECK_SOON_S, Reach, ReachabilityCheck

ME, *OTHERS = (Identity.generate().peer_id for _ in range(7))
OWN = f"/ip4/192.168.1.2/tcp/31337/p2p/{ME}"
OUTSIDE = "198.51.100.7"
YES, NO = (DialledBack(OUTSIDE, *found) for found in ((True, True), (False, False)))


class World:
    """Peers that answer as `answers` says; a peer that is not listed there is silent."""

    peer_id = ME
    proxy = ""
    tunnelled: Sequence[PeerId] = ()

    def __init__(self, *announce: str, is_entry: bool = False) -> None:
        self.answers: dict[PeerId, DialledBack] = {}
        self.asked: list[PeerId] = []
        self.seen: list[events.AnyEvent] = []
        self.reaching = ReachabilityCheck(self, self.seen.append, parse_announced(announce), is_entry=is_entry)
        self.own = OWN
        self.near: set[PeerId] = set()
        self.outside: Sequence[Multiaddr] = ()
        self.ports: Sequence[int] = ()

    async def addresses(self) -> tuple[Multiaddr, ...]:
        return (Multiaddr(self.own),)

    async def connected(self) -> dict[PeerId, bool]:
        return {peer: peer not in self.near for peer in self.answers}

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        self.asked.append(peer)
        self.ports = ports
        if peer not in self.answers:
            raise StreamLostError("silent")
        return self.answers[peer]

    def says(self, answer: DialledBack) -> None:
        self.answers = dict.fromkeys(OTHERS, answer)

    @property
    def told(self) -> list[str]:
        return [event.how for event in self.seen if isinstance(event, events.Reachable)]


def test_a_first_peer_with_nobody_to_ask_counts_as_dialable_until_somebody_answers() -> None:
    async def scenario() -> None:
        world = World()
        assert await world.reaching.ask([ME]) == Reach(True, (OWN,), ())
        assert world.asked == []
        assert world.told == ["unknown"]
        world.says(NO)
        assert not (await world.reaching.ask(OTHERS[:1])).is_dialable
        assert world.told == ["unknown", "behind NAT"]

    run_virtual(scenario())


def test_a_peer_behind_a_proxy_asks_nobody_and_keeps_its_relays_while_the_proxy_is_down() -> None:
    async def scenario() -> None:
        world = World()
        world.says(YES)
        world.proxy = "proxy.example:3128"
        for world.tunnelled in (OTHERS[:1], ()):
            assert await world.reaching.ask(OTHERS) == Reach(False, (), (OTHERS[0],), is_proxied=True)
        world.proxy = ""
        assert world.asked == []
        assert (await world.reaching.ask(OTHERS)).is_dialable
        assert world.told == ["through a proxy", "direct"]

    run_virtual(scenario())


def test_undialable_peer_announces_relays_and_no_address() -> None:
    async def scenario() -> None:
        world = World()
        world.says(NO)
        reach = await world.reaching.ask(OTHERS)
        assert reach == Reach(False, (), tuple(OTHERS[:MAX_RELAYS]), OUTSIDE)

    run_virtual(scenario())


def test_a_forwarded_port_is_announced_where_others_see_it() -> None:
    async def scenario() -> None:
        world = World()
        world.says(YES)
        reach = await world.reaching.ask(OTHERS[:2])
        assert reach == Reach(True, (OWN.replace("192.168.1.2", OUTSIDE), OWN), (), OUTSIDE)
        assert world.told == ["direct"]
        assert world.outside == [Multiaddr(reach.addresses[0])], "tickets for lanes name it too"

    run_virtual(scenario())


def test_configured_host_is_announced_first_and_its_port_is_checked() -> None:
    async def scenario() -> None:
        world = World("example.org:443", "/ip4/198.51.100.9")
        name = f"/dns/example.org/tcp/443/p2p/{ME}"
        address = f"/ip4/198.51.100.9/tcp/31337/p2p/{ME}"
        world.says(YES)
        reach = await world.reaching.ask(OTHERS[:2])
        assert reach.addresses == (name, address, OWN)
        assert reach.shown_address == name
        assert world.ports == [443]
        world.says(NO)
        reach = await world.reaching.ask(OTHERS[:2])
        assert not reach.is_dialable
        assert reach.addresses == ()

    run_virtual(scenario())


def test_people_are_shown_the_address_where_others_see_this_peer() -> None:
    bridge = OWN.replace("192.168.1.2", "172.17.0.1")
    card = OWN.replace("192.168.1.2", OUTSIDE)
    assert Reach(True, (bridge, card), (), OUTSIDE).shown_address == card
    loopback = OWN.replace("ip4/192.168.1.2", "ip6/::1")
    assert Reach(True, (loopback, OWN), ()).shown_address == OWN
    assert Reach(False, (), ()).shown_address == ""


def test_missing_answers_change_nothing_and_a_change_is_reported_once() -> None:
    async def scenario() -> None:
        world = World()
        changes: list[Reach] = []
        world.says(NO)
        await world.reaching.ask(OTHERS[:1])
        async with _Running(world.reaching.keep(lambda: OTHERS, changes.append)):
            world.answers = {}
            await asyncio.sleep(RECHECK_S + 1)
            assert changes == []
            assert world.reaching.reach.relays == (OTHERS[0],)
            world.says(YES)  # the port is forwarded now; after silence, the peer asks again soon
            await asyncio.sleep(RECHECK_SOON_S + 1)
            assert [reach.is_dialable for reach in changes] == [True]
            assert changes[0].relays == ()
            await asyncio.sleep(5 * RECHECK_S)
            assert len(changes) == 1
            assert world.told == ["behind NAT", "direct"]

    run_virtual(scenario())


def test_relay_that_lost_its_parked_stream_is_replaced_soon() -> None:
    async def scenario() -> None:
        world = World()
        changes: list[Reach] = []
        world.says(NO)
        await world.reaching.ask(OTHERS[:1])
        async with _Running(world.reaching.keep(lambda: OTHERS, changes.append)):
            await asyncio.sleep(1.0)
            del world.answers[OTHERS[0]]
            for _ in range(3):
                world.reaching.doubt()
            await asyncio.sleep(RECHECK_SOON_S + 1)
            assert len(changes) == 1
            assert OTHERS[0] not in changes[0].relays
            assert changes[0].relays
            asked = len(world.asked)
            await asyncio.sleep(RECHECK_S - 1)
            assert len(world.asked) == asked, "the next time is in a minute again"

    run_virtual(scenario())


def test_relays_that_are_all_gone_at_once_are_replaced_by_others() -> None:
    async def scenario() -> None:
        world = World()
        changes: list[Reach] = []
        world.says(NO)
        gone = await world.reaching.ask(OTHERS[:MAX_RELAYS])
        async with _Running(world.reaching.keep(lambda: OTHERS, changes.append)):
            await asyncio.sleep(1.0)
            for relay in gone.relays:
                del world.answers[relay]
            world.reaching.doubt()
            await asyncio.sleep(6 * RECHECK_SOON_S)
            assert changes
            assert changes[0].relays
            assert not {*changes[0].relays} & {*gone.relays}

    run_virtual(scenario())


def test_dial_back_from_the_same_machine_counts_only_on_loopback() -> None:
    async def scenario() -> None:
        world = World()
        world.near = set(OTHERS[:3])
        for answer in (YES, NO, YES):
            world.says(answer)
            await world.reaching.ask(OTHERS[:3])
        assert world.told == ["unknown", "behind NAT", "unknown"]
        world.answers[OTHERS[3]] = NO
        assert not (await world.reaching.ask(OTHERS[:4])).is_dialable
        assert not (await world.reaching.ask(OTHERS[:3])).is_dialable
        world.own = OWN.replace("192.168.1.2", "127.0.0.1")
        await world.reaching.ask(OTHERS[:3])
        assert world.told[-1] == "direct"

    run_virtual(scenario())


def test_a_living_peer_behind_nat_corrects_the_verdict_both_ways() -> None:
    async def scenario() -> None:
        world, (local, friend), lives = World(), OTHERS[:2], False
        world.near, world.answers = {local}, {local: YES}
        await world.reaching.ask([local])
        now = asyncio.get_running_loop().time
        async with _Running(world.reaching.keep(lambda: [local], lambda _: None, lambda: {friend: lives * now()})):
            await asyncio.sleep(3 * ARRIVAL_LIMIT_S)
            assert world.told == ["unknown"], "a dead peer dials nobody"
            lives = True
            await asyncio.sleep(5 * RECHECK_S)
            assert world.reaching.reach == Reach(False, (OWN,), (local,))
            world.answers[friend] = YES
            await asyncio.sleep(2 * RECHECK_SOON_S)
            assert world.told == ["unknown", "behind NAT", "direct"]

    run_virtual(scenario())


def test_one_missed_dial_back_changes_nothing() -> None:
    async def scenario() -> None:
        world = World()
        world.says(YES)
        await world.reaching.ask(OTHERS)
        world.says(NO)
        asyncio.get_running_loop().call_later(1, world.says, YES)
        await world.reaching.ask(OTHERS)
        assert world.told == ["direct"]

    run_virtual(scenario())


def test_a_bootstrap_node_stays_dialable() -> None:
    async def scenario() -> None:
        world = World(is_entry=True)
        world.says(NO)
        assert await world.reaching.ask(OTHERS) == Reach(True, (OWN,), ())

    run_virtual(scenario())


class _Running:
    """A task for the length of a block."""

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self._work = work

    async def __aenter__(self) -> None:
        self._task = asyncio.create_task(self._work)

    async def __aexit__(self, *_: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


def test_peer_is_warned_if_it_connects_over_ipv6_but_listens_on_ipv4() -> None:
    def warnings(host: str) -> list[str]:
        world = World()
        world.answers = {OTHERS[0]: DialledBack(host, False, False)}
        for _ in range(2):
            assert not run_virtual(world.reaching.ask(OTHERS[:1])).is_dialable
        return [event.text for event in world.seen if isinstance(event, events.Note) and event.is_warning]

    (text,) = warnings("2001:db8::7")
    assert "enters over IPv6 and listens on IPv4 only" in text
    assert not warnings(OUTSIDE)
