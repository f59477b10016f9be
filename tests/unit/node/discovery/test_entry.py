"""Entering a run through several addresses: one that answers suffices, and dead ones cost half a second.

A node dials the addresses that its user has *given*, and those of peers that it has *remembered* from earlier sessions.
Peers are numbered here.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import pytest
from multiaddr import Multiaddr

from benchmarks.memory_network import run_virtual
from swarm.clock import monotonic_s
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import StreamLostError
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED, REACH_LIMIT_S, enter, select_batch
from tests.simulation import peer_identity
from tests.unit.node.discovery.sample_announcements import address_of


@dataclass
class FakeTransport:
    """A transport on which some peers answer after a delay, some refuse, and all others stay silent."""

    answer_delays_s: Mapping[int, float] = field(default_factory=dict)
    refusing_peers: Sequence[int] = ()
    proxy_problem: str = ""
    dialled: list[Multiaddr] = field(default_factory=list)

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        return self.proxy_problem

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        self.dialled += addresses
        for peer_number, delay_s in self.answer_delays_s.items():
            if address_of(peer_number) in addresses:
                await asyncio.sleep(delay_s)
                return

        refusing_addresses = [address_of(peer_number) for peer_number in self.refusing_peers]
        if all(address in refusing_addresses for address in addresses):
            raise StreamLostError("refused")
        await asyncio.sleep(1e6)


@dataclass
class Outcome:
    reached: list[Multiaddr]
    warning: str
    seconds: float


def make_address_book(peer_numbers: Sequence[int]) -> dict[PeerId, list[Multiaddr]]:
    return {peer_identity(number).peer_id: [address_of(number)] for number in peer_numbers}


def enter_run(transport: FakeTransport, *, given: Sequence[int], remembered: Sequence[int] = ()) -> Outcome:
    async def enter_and_time() -> Outcome:
        began_s = monotonic_s()
        given_addresses = [address_of(number) for number in given]
        reached, warning = await enter(transport, given_addresses, make_address_book(remembered))
        return Outcome(reached, warning, seconds=monotonic_s() - began_s)

    return run_virtual(enter_and_time())


def test_one_live_address_among_several_suffices_within_a_second() -> None:
    outcome = enter_run(FakeTransport(answer_delays_s={2: 0.3}), given=[0, 1, 2])

    assert outcome.reached == [address_of(2)]
    assert outcome.warning == ""
    assert outcome.seconds < 1.0


def test_known_peers_come_first_and_then_given_addresses_in_order() -> None:
    outcome = enter_run(FakeTransport(answer_delays_s={0: 0.3, 1: 0.1, 5: 0.2}), given=[0, 1], remembered=[5])

    assert outcome.reached == [address_of(5), address_of(0), address_of(1)]
    assert outcome.warning == ""


def test_known_peers_are_used_with_a_warning_if_all_given_addresses_are_dead() -> None:
    outcome = enter_run(FakeTransport(answer_delays_s={5: 0.2}, refusing_peers=[0]), given=[0], remembered=[4, 5])

    assert outcome.reached == [address_of(5)]
    assert outcome.warning.startswith(f"cannot reach {address_of(0)}: entering through 1 of the peers met before")
    assert outcome.seconds < 1.0


def test_peer_waits_for_known_peers_if_nobody_answers() -> None:
    outcome = enter_run(FakeTransport(), given=[0], remembered=[4, 5])

    assert outcome.reached == []
    assert "nor the 2 peers met last: waiting for one of 2 met before" in outcome.warning
    assert outcome.seconds <= REACH_LIMIT_S + 0.1


def test_error_names_all_addresses_if_nobody_answers_and_no_peer_is_known() -> None:
    with pytest.raises(NetworkError, match="is it running") as raised:
        enter_run(FakeTransport(refusing_peers=[0, 1]), given=[0, 1])

    assert str(address_of(0)) in str(raised.value)
    assert str(address_of(1)) in str(raised.value)


@pytest.mark.parametrize("remembered", [[], [5]])
def test_a_first_peer_that_is_given_nobody_to_join_gets_no_warning(remembered: list[int]) -> None:
    outcome = enter_run(FakeTransport(answer_delays_s={5: 0.1}), given=[], remembered=remembered)

    assert outcome.reached == [address_of(number) for number in remembered]
    assert outcome.warning == ""


def test_only_a_limited_number_of_known_peers_is_dialled() -> None:
    transport = FakeTransport(answer_delays_s={0: 0.1})

    enter_run(transport, given=[0], remembered=range(1, MAX_REMEMBERED_DIALLED + 9))

    assert len(transport.dialled) == 1 + MAX_REMEMBERED_DIALLED


@pytest.mark.parametrize("peer_count", [0, 1, 8, 9, 64])
def test_everybody_remembered_gets_a_turn_and_few_are_dialled_at_once(peer_count: int) -> None:
    address_book = make_address_book(range(peer_count))

    dialled_peers: set[PeerId] = set()
    for batch_number in range(8):
        batch = select_batch(address_book, batch_number)
        assert len(batch) <= MAX_REMEMBERED_DIALLED
        dialled_peers.update(batch)

    assert dialled_peers == set(address_book)


def test_error_names_the_proxys_problem() -> None:
    with pytest.raises(NetworkError, match="directly, and the proxy is down"):
        enter_run(FakeTransport(proxy_problem="the proxy is down"), given=[0])


def test_proxy_gets_its_own_timeout_and_its_problem_is_in_the_warning() -> None:
    outcome = enter_run(FakeTransport(proxy_problem="the proxy is down"), given=[0], remembered=[1])

    assert outcome.reached == []
    assert outcome.warning.endswith("met before; the proxy is down")
    assert outcome.seconds == pytest.approx(2 * REACH_LIMIT_S)
