"""Tests of what peers show to observers and strangers, and that no update is among it."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Literal

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.joins import read_join
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.manifest import Admission, Charter
from swarm.charter.passport import issue
from swarm.clock import monotonic_s
from swarm.compat.charters import ONE_PROTOCOL
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.node.discovery.announcements import read_announcement
from swarm.node.reporting import observer_service as watched
from swarm.observer.peer_claims import summary_to_seen
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Kind
from tests.simulated.features.observed_swarm import HOST, NOW_S, OBSERVER, ObservedServer
from tests.simulated.swarm_helpers import finish_and_check, start_timed_run
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, peer_identity

LIMIT_S = 5.0
FORBIDDEN = [
    wire.GetStatus(),
    wire.GetRecords(1),
    wire.GetState(1, ()),
    wire.GetResults(1, b"", (0,)),
    wire.GetReduced(1, wire.Ballot(1, HOST.peer_id), (0,)),
    wire.OpenReduce(1, wire.Ballot(1, HOST.peer_id)),
    wire.Park(),
]


def credentials(charter: Charter, *, role: Literal["peer", "observer"] = "observer") -> bytes:
    expires_s = NOW_S + 1000
    return passports.encode(issue(MEMBER_KEYS[0], charter, OBSERVER.peer_id, "DE", expires_s, CREATED_S, role))


def watching(
    script: Callable[[ObservedServer], Coroutine[Any, Any, None]],
    *,
    charter: Charter | None = None,
    label: Label = Label.OPEN,
) -> None:
    """Runs a script against the records of a run of three rounds."""

    async def main() -> None:
        simulation = Simulation(charter or make_charter(3), rounds=3)
        for number in range(3):
            await simulation.start(number)
        await simulation.until_round(3)
        door = ObservedServer(simulation, label)
        await door.door.serve(door.server.handle)
        await script(door)
        await simulation.finish()

    run_virtual(main())


def test_an_observer_sees_verified_records_and_figures() -> None:
    async def script(door: ObservedServer) -> None:
        seen = await door.look(credentials(door.run.charter))
        assert seen.head == 3
        assert all(row.verified and not row.states_differ for row in seen.rounds)
        assert all(row.votes is not None and row.votes >= 2 for row in seen.rounds)
        host = next(row for row in seen.peers if row.peer == HOST.peer_id)
        assert (host.isolation, host.refused) == ("confined", 1)
        assert host.loss is not None
        assert host.sent_bytes > 0
        assert seen.links.names
        assert not seen.remarks
        assert door.ledger.totals[Kind.OBSERVED] > 0
        given = {kind for kind in door.ledger.totals if door.ledger.totals[kind]}
        assert given == {Kind.OBSERVED, Kind.CONTROL, Kind.CHARTER}, "amendments and revocations count as the charter"

    watching(script)


@pytest.mark.parametrize("role", ["observer", "stranger"])
@pytest.mark.parametrize("request_", FORBIDDEN, ids=lambda request: type(request).__name__)
def test_observer_gets_no_training_results(request_: wire.Frame, role: str) -> None:
    async def main() -> None:
        simulation = Simulation(make_charter(3), rounds=1)
        await simulation.start(0)
        door = ObservedServer(simulation)
        await door.door.serve(door.server.handle)
        caller = door.caller(credentials(door.run.charter) if role == "observer" else b"")
        with pytest.raises(ProtocolError, match=r"an observer takes no part|refused"):
            await caller.ask(HOST.peer_id, request_, wire.Missing, 10**6, LIMIT_S)
        assert not door.dispatched
        assert len(door.refused) == 1
        assert door.ledger.totals[Kind.OBSERVED] == 0
        await simulation.finish()

    run_virtual(main())


@pytest.mark.parametrize("role", ["peer", "observer"])
def test_observer_can_neither_join_a_round_nor_announce_itself(role: Literal["peer", "observer"]) -> None:
    run = Run(make_charter(3))
    shown = credentials(run.charter, role=role)
    join = wire.Join(
        run_id=run.id,
        round=1,
        ballot=wire.Ballot(1, HOST.peer_id),
        base_digest=bytes(32),
        passport=shown,
        contributes=True,
        dialable=True,
        tokens=1,
        up_bps=0,
        down_bps=0,
        accepted=None,
        rules=run.rules.in_force,
        release=ONE_PROTOCOL,
    )
    entry = wire.Announcement(
        run_id=run.id,
        peer=OBSERVER.peer_id,
        region="eu",
        passport=shown,
        addresses=(),
        round=1,
        tokens=0,
        tokens_per_s=0.0,
        phase="training",
        at=NOW_S,
        dialable=True,
        relays=(),
    )
    announced = read_announcement(wire.encode(wire.seal(OBSERVER, entry)), run, NOW_S)
    if role == "peer":
        assert read_join(wire.seal(OBSERVER, join), run)[1].peer == OBSERVER.peer_id
        assert announced == entry
        return
    assert announced is None
    with pytest.raises(ProtocolError, match="an observer, who takes no part"):
        read_join(wire.seal(OBSERVER, join), run)


def test_only_an_observer_with_a_passport_is_let_through_to_peers_behind_relays() -> None:
    """Peers behind relays do their own admission checks, which tests/unit/net/test_relayed_streams.py covers."""

    async def script(door: ObservedServer) -> None:
        asked = wire.RelayTo(peer_identity(2).peer_id)
        (await door.caller(credentials(door.run.charter)).open(HOST.peer_id, asked, LIMIT_S)).close()
        await asyncio.sleep(1.0)
        assert door.dispatched == [asked]
        assert not door.refused
        with pytest.raises(ProtocolError, match="refused"):
            await door.caller(b"").ask(HOST.peer_id, asked, wire.Missing, 10**6, LIMIT_S)
        assert door.dispatched == [asked]
        assert len(door.refused) == 1

    watching(script)


def test_same_identity_with_a_peer_passport_is_served_as_a_peer() -> None:
    """Shows that the refusals above depend on the passport's role, and not on the identity."""

    async def script(door: ObservedServer) -> None:
        stream = await door.caller(credentials(door.run.charter, role="peer")).open(
            HOST.peer_id, wire.GetStatus(), LIMIT_S
        )
        await asyncio.sleep(1.0)
        stream.close()
        assert door.dispatched == [wire.GetStatus()]

    watching(script)


def test_a_members_run_tells_a_stranger_why_it_sees_little() -> None:
    async def script(door: ObservedServer) -> None:
        seen = await door.look(b"")
        assert seen.head == 0
        assert not seen.rounds
        assert not seen.links.names
        assert any("--passport" in remark for remark in seen.remarks)
        assert door.ledger.totals[Kind.OBSERVED] == 0

    watching(script)


def test_open_run_shows_strangers_everything_except_traffic_between_peers() -> None:
    charter = replace(make_charter(3), admission=Admission(kind="open"))

    async def script(door: ObservedServer) -> None:
        seen = await door.look(b"")
        assert seen.head == 3
        assert seen.totals.sent_bytes > 0
        assert not seen.links.names

    watching(script, charter=charter)


def test_the_loss_on_private_data_is_not_published() -> None:
    async def script(door: ObservedServer) -> None:
        seen = await door.look(credentials(door.run.charter))
        host = next(row for row in seen.peers if row.peer == HOST.peer_id)
        assert host.loss is None
        assert all(not row.loss for row in seen.rounds)
        assert host.tokens_per_s > 0

    watching(script, label=Label.PRIVATE)


def test_client_that_asks_too_often_is_told_to_wait() -> None:
    async def script(door: ObservedServer) -> None:
        caller = door.caller(credentials(door.run.charter))
        answers: list[str] = []
        began_s = monotonic_s()
        for _ in range(20):
            stream = await caller.open(HOST.peer_id, wire.Observe(0), LIMIT_S)
            answer = await stream.receive(wire.Observed | wire.Refusal, 10**6)
            answers.append(answer.code if isinstance(answer, wire.Refusal) else "")
            stream.close()
        served = answers.count("")
        assert set(answers) == {"", watched.TOO_OFTEN}
        assert served <= 1 + (monotonic_s() - began_s) / watched.MIN_INTERVAL_S

    watching(script)


def test_invalid_record_is_not_accepted() -> None:
    async def script(door: ObservedServer) -> None:
        shown = credentials(door.run.charter)

        async def answer(stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
            permit = Gate(region="eu", label=Label.OPEN, min_contributors=1).check_observation(
                recipient=stream.remote, is_admitted=True, admission="open"
            )
            assert not hasattr(permit, "reason")
            await stream.send(wire.Observed(None, 3), permit)
            await stream.send(wire.ObservedRecord(b"\x81\xa5value\xc4\x01\x80"), permit)
            await stream.send(wire.Missing())

        door.server.observe = answer
        seen = await door.look(shown)
        assert seen.head == 0
        assert any("sent something invalid" in remark for remark in seen.remarks)

    watching(script)


@pytest.mark.parametrize(
    "changes",
    [
        {"tokens_per_s": float("inf")},
        {"loss": float("nan")},
        {"refused": -1},
        {"lost": -1},
        {"links": (wire.SentTo(HOST.peer_id, "eu", 1),) * 200},
        {"epsilon": -0.5},
        {"round": 2**90},
    ],
)
def test_impossible_figures_are_refused(changes: dict[str, Any]) -> None:
    summary = wire.Summary(
        run_id="",
        at=1.0,
        round=1,
        isolation="",
        reach="",
        tokens_per_s=1.0,
        loss=None,
        sent=(),
        refused=0,
        denied=0,
        aborted=0,
        lost=0,
        epsilon=None,
        delta=0.0,
        rounds=(),
        links=(),
    )
    summary_to_seen(HOST.peer_id, summary, 1.0)
    with pytest.raises(ProtocolError):
        summary_to_seen(HOST.peer_id, replace(summary, **changes), 1.0)


def test_an_observer_of_a_home_run_is_warned() -> None:
    async def main() -> None:
        simulation = await start_timed_run(1)
        watched = ObservedServer(simulation)
        await watched.door.serve(watched.server.handle)
        watched.portrait.see(NOW_S, events.TooSlow(round=2, step_s=90.0, limit_s=60.0))
        watched.portrait.see(NOW_S, events.HardwareFault(round=2, peer=HOST.peer_id, reason="", is_repaired=True))
        seen = await watched.look(b"")
        for expected in ("only one peer votes", "a step takes 90.0 s", "round 2: faulty hardware"):
            assert any(expected in remark for remark in seen.remarks), seen.remarks
        assert {(row.peers, row.counted) for row in seen.rounds if row.verified} == {(2, 1)}
        await finish_and_check(simulation)

    run_virtual(main())
