"""A peer with a wrong clock reports it once, and other peers do not. No single peer can make a clock look wrong.

A peer asks others for their time. Its *error* is the median of how far it is ahead of each, or 0 if that is small.
"""

import asyncio
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.memory_network import Link, MemoryNetwork
from peers.running.messages import describe_event
from swarm import events
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.node.discovery.clocks import CHECK_EVERY_S, MAX_ERROR_S, ClockCheck, clock_error_s
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from tests.async_tests import in_virtual_time
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, peer_identity

CHARTER = legacy_charter(3)
FIVE_MINUTES = 300.0
SLOW_LINK = Link(min_latency_s=0.4, max_latency_s=0.5)
UNREACHABLE_PEER = peer_identity(40).peer_id


def true_time_s() -> float:
    return CREATED_S + asyncio.get_running_loop().time()


class CheckingPeer:
    """A peer that compares its clock with those of other peers. An *offset* is how far a clock is ahead."""

    def __init__(self, own_offset_s: float) -> None:
        self.own_offset_s = own_offset_s
        self.events: list[events.AnyEvent] = []
        self.other_peers: list[PeerId] = []
        self.clock_check = ClockCheck(lambda: true_time_s() + self.own_offset_s, self.events.append)
        self._network = MemoryNetwork(seed=0, link=SLOW_LINK)
        self.caller = Caller(self._make_transport(peer_identity(0).peer_id), wire.Hello(run_id="", passport=b""))

    async def start_other_peers(self, offsets_s: Sequence[float]) -> None:
        for number, offset_s in enumerate(offsets_s, start=1):
            await self._start_peer(peer_identity(number).peer_id, offset_s)

    async def check_once(self) -> None:
        await self.clock_check.check(self.caller, [*self.other_peers, UNREACHABLE_PEER])

    async def _start_peer(self, peer: PeerId, offset_s: float) -> None:
        transport = self._make_transport(peer)
        server = Server(
            transport=transport,
            charter=CHARTER,
            run_id="run",
            charter_bytes=b"",
            dispatch=lambda stream, request, passport: asyncio.sleep(0),
            sink=lambda event: None,
            wall_clock=lambda: true_time_s() + offset_s,
        )
        await transport.serve(server.handle)
        self.other_peers.append(peer)

    def _make_transport(self, peer: PeerId) -> AuditedTransport:
        permit = Gate(region="", label=Label.PRIVATE, min_contributors=1).protocol_permit
        return AuditedTransport(self._network.transport(peer), Ledger(path=None, clock=lambda: 0.0), permit)


@pytest.mark.parametrize(
    ("ahead_s", "error_s"),
    [
        ([0.0], 0.0),
        ([MAX_ERROR_S], 0.0),
        ([40.0], 40.0),
        ([-40.0], -40.0),
        # Of two middle values, both must show an error in the same direction, and the smaller one counts.
        ([0.0, 300.0], 0.0),
        ([-300.0, 300.0], 0.0),
        ([200.0, 300.0], 200.0),
        ([-200.0, -300.0], -200.0),
        # One outlier changes nothing.
        ([0.0, 1.0, 86_400.0], 0.0),
        ([-299.0, -300.0, 86_400.0], -299.0),
    ],
)
def test_clock_error_is_the_median_of_the_offsets(ahead_s: list[float], error_s: float) -> None:
    assert clock_error_s(ahead_s) == error_s


@given(lies=st.lists(st.floats(-1e9, 1e9), min_size=1), honest=st.lists(st.floats(-MAX_ERROR_S, MAX_ERROR_S)))
def test_liars_without_a_majority_do_not_change_the_clock_error(lies: list[float], honest: list[float]) -> None:
    while len(honest) < len(lies):
        honest = [*honest, 0.0]

    assert clock_error_s(lies + honest) == 0.0


@pytest.mark.parametrize(
    ("own_offset_s", "other_offsets_s"),
    [
        pytest.param(0.0, [0.0, 0.0, 0.0], id="all are right"),
        pytest.param(5.0, [-5.0, 3.0, 0.0], id="a few seconds"),
        pytest.param(0.0, [0.0, -FIVE_MINUTES, 0.0], id="another peer's is wrong"),
    ],
)
@in_virtual_time
async def test_peer_with_a_good_clock_reports_nothing(own_offset_s: float, other_offsets_s: list[float]) -> None:
    peer = CheckingPeer(own_offset_s)
    await peer.start_other_peers(other_offsets_s)

    await peer.check_once()

    assert peer.events == []


@pytest.mark.parametrize(
    ("own_offset_s", "other_offsets_s", "error_s", "message"),
    [
        pytest.param(FIVE_MINUTES, [0.0, 0.0, 0.0], FIVE_MINUTES, "5.0 minutes ahead of", id="ahead"),
        pytest.param(-FIVE_MINUTES, [0.0, 1.0, 0.0], -FIVE_MINUTES, "5.0 minutes behind", id="behind"),
        pytest.param(0.0, [FIVE_MINUTES], -FIVE_MINUTES, "5.0 minutes behind", id="of two peers, either may be wrong"),
    ],
)
@in_virtual_time
async def test_peer_with_a_wrong_clock_reports_it_with_the_remedy(
    own_offset_s: float, other_offsets_s: list[float], error_s: float, message: str
) -> None:
    peer = CheckingPeer(own_offset_s)
    await peer.start_other_peers(other_offsets_s)

    await peer.check_once()

    (event,) = peer.events
    assert isinstance(event, events.ClockWrong)
    assert event.ahead_s == pytest.approx(error_s, abs=2.0)
    assert event.peers == len(other_offsets_s)
    (line,) = describe_event(event)
    text, _ = line
    assert message in text
    assert "timedatectl" in text


@in_virtual_time
async def test_wrong_clock_is_reported_once_until_the_offset_changes() -> None:
    peer = CheckingPeer(own_offset_s=0.0)
    await peer.start_other_peers([0.0, 0.0, 0.0])
    checking = asyncio.create_task(peer.clock_check.keep_checking(peer.caller, lambda: peer.other_peers))

    for offset_s in (FIVE_MINUTES, FIVE_MINUTES, 2 * FIVE_MINUTES, 0.0, 0.0):
        peer.own_offset_s = offset_s
        await asyncio.sleep(CHECK_EVERY_S)
    checking.cancel()
    await asyncio.gather(checking, return_exceptions=True)

    first_warning, second_warning, all_clear = peer.events
    assert isinstance(first_warning, events.ClockWrong)
    assert first_warning.ahead_s == pytest.approx(FIVE_MINUTES, abs=2.0)
    assert isinstance(second_warning, events.ClockWrong)
    assert second_warning.ahead_s == pytest.approx(2 * FIVE_MINUTES, abs=2.0)
    assert isinstance(all_clear, events.Note)
    assert "agrees" in all_clear.text


@pytest.mark.parametrize(("error_s", "is_named"), [(7200.0, True), (0.0, False)])
def test_a_wrong_clock_is_named_in_the_error_that_it_may_cause(error_s: float, is_named: bool) -> None:
    clock_check = ClockCheck(lambda: 0.0, lambda event: None)
    clock_check._report_if_changed(error_s, peers=1)

    with pytest.raises(NetworkError, match="nobody gave a state") as raised, clock_check.explain_errors():
        raise NetworkError("nobody gave a state")

    names_the_clock = "clock is 2.0 hours ahead of other peers': set it" in str(raised.value)
    assert names_the_clock == is_named
