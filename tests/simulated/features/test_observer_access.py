"""Tests of what peers show to observers and strangers, and that no update is among it.

An observer watches a run without taking part, and has a passport for that role from a member. A stranger has none.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
from swarm.node.reporting.observer_service import PeerStatus
from swarm.node.reporting.rate_limit import MIN_INTERVAL_S, TOO_OFTEN
from swarm.observer.peer_claims import summary_to_seen
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Kind, Permit
from tests.charters import consortium_charter
from tests.simulated.features.helpers import ONE_CHUNK, start_small_run
from tests.simulated.features.observed_swarm import HOST, NOW_S, OBSERVER, ObservedServer
from tests.simulated.swarm_helpers import finish_and_check
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity
from tests.unit.telemetry.sample_run import make_run_events

LIMIT_S = 5.0
MAX_BYTES = 10**6
NO_PASSPORT = b""
BALLOT = wire.Ballot(attempt=1, leader=HOST.peer_id)
PARTICIPANTS_REQUESTS = [
    wire.GetStatus(),
    wire.GetRecords(first=1),
    wire.GetState(round=1, wanted=()),
    wire.GetResults(round=1, value_digest=b"", chunks=(0,)),
    wire.GetReduced(round=1, ballot=BALLOT, chunks=(0,)),
    wire.OpenReduce(1, BALLOT),
    wire.Park(),
]


def make_passport(charter: Charter, *, role: Literal["peer", "observer"] = "observer") -> bytes:
    expires_s = NOW_S + 1000
    return passports.encode(issue(MEMBER_KEYS[0], charter, OBSERVER.peer_id, "DE", expires_s, CREATED_S, role))


MEMBERS_CHARTER = consortium_charter(genesis=3, elements=ONE_CHUNK)
OBSERVER_PASSPORT = make_passport(MEMBERS_CHARTER)


@asynccontextmanager
async def server_after_three_rounds(
    charter: Charter = MEMBERS_CHARTER, label: Label = Label.OPEN
) -> AsyncIterator[ObservedServer]:
    simulation = Simulation(charter, rounds=3)
    for number in range(3):
        await simulation.start(number)
    await simulation.until_round(3)
    server = ObservedServer(simulation, label)
    await server.listen()
    yield server
    await simulation.finish()


def test_an_observer_sees_verified_records_and_figures() -> None:
    async def main() -> None:
        async with server_after_three_rounds() as server:
            view = await server.observe(OBSERVER_PASSPORT)

        assert view.head == 3
        for row in view.rounds:
            assert row.verified
            assert not row.states_differ
            assert row.votes is not None
            assert row.votes >= 2
        assert view.links.names
        (remark,) = view.remarks  # This swarm has no entries in the DHT.
        assert remark.startswith("members without a running peer")

        # These figures come from the server's sample events.
        host = next(row for row in view.peers if row.peer == HOST.peer_id)
        assert host.isolation == "confined"
        assert host.refused == 1
        assert host.loss is not None
        assert host.sent_bytes > 0

        # The ledger shows that no model data has left. Amendments and revocations count as the charter.
        sent_kinds = {kind for kind in server.ledger.totals if server.ledger.totals[kind] > 0}
        assert sent_kinds == {Kind.OBSERVED, Kind.CONTROL, Kind.CHARTER}

    run_virtual(main())


def test_stranger_sees_the_records_only_while_the_current_rules_admit_volunteers() -> None:
    async def main() -> None:
        async with server_after_three_rounds() as server:
            caller = server.caller(NO_PASSPORT)
            closed = server.run_now

            server.run_now = Run(replace(MEMBERS_CHARTER, admission=Admission(kind="mixed")))
            observed = await caller.ask(HOST.peer_id, wire.Observe(0), wire.Observed, MAX_BYTES, LIMIT_S)
            assert observed.head == 3

            server.run_now = closed
            with pytest.raises(ProtocolError, match="holders of a passport only"):
                await caller.ask(HOST.peer_id, wire.Observe(0), wire.Observed, MAX_BYTES, LIMIT_S)

    run_virtual(main())


@pytest.mark.parametrize("passport", [OBSERVER_PASSPORT, NO_PASSPORT], ids=["observer", "stranger"])
@pytest.mark.parametrize("message", PARTICIPANTS_REQUESTS, ids=lambda message: type(message).__name__)
def test_observer_gets_no_training_results(message: wire.Frame, passport: bytes) -> None:
    async def main() -> None:
        simulation = Simulation(MEMBERS_CHARTER, rounds=1)
        await simulation.start(0)
        server = ObservedServer(simulation)
        await server.listen()

        with pytest.raises(ProtocolError, match=r"an observer takes no part|refused"):
            await server.caller(passport).ask(HOST.peer_id, message, wire.Missing, MAX_BYTES, LIMIT_S)

        assert not server.protocol_requests
        assert len(server.server_events) == 1  # the refusal
        assert server.ledger.totals[Kind.OBSERVED] == 0
        await simulation.finish()

    run_virtual(main())


def signed_join(run: Run, passport: bytes) -> wire.Sealed:
    join = wire.Join(
        run_id=run.id,
        round=1,
        ballot=BALLOT,
        base_digest=bytes(32),
        passport=passport,
        contributes=True,
        dialable=True,
        tokens=1,
        up_bps=0,
        down_bps=0,
        accepted=None,
        rules=run.rules.in_force,
        release=ONE_PROTOCOL,
    )
    return wire.seal(OBSERVER, join)


def make_announcement(run: Run, passport: bytes) -> wire.Announcement:
    return wire.Announcement(
        run_id=run.id,
        peer=OBSERVER.peer_id,
        region="eu",
        passport=passport,
        addresses=(),
        round=1,
        tokens=0,
        tokens_per_s=0.0,
        phase="training",
        at=NOW_S,
        dialable=True,
        relays=(),
    )


def test_observer_can_neither_join_a_round_nor_announce_itself() -> None:
    run = Run(MEMBERS_CHARTER)
    announcement = make_announcement(run, OBSERVER_PASSPORT)

    assert read_announcement(wire.encode(wire.seal(OBSERVER, announcement)), run, NOW_S) is None
    with pytest.raises(ProtocolError, match="an observer, who takes no part"):
        read_join(signed_join(run, OBSERVER_PASSPORT), run)


def test_same_identity_with_a_peer_passport_can_join_and_announce_itself() -> None:
    run = Run(MEMBERS_CHARTER)
    passport = make_passport(MEMBERS_CHARTER, role="peer")
    announcement = make_announcement(run, passport)

    assert read_announcement(wire.encode(wire.seal(OBSERVER, announcement)), run, NOW_S) == announcement
    _, participant = read_join(signed_join(run, passport), run)
    assert participant.peer == OBSERVER.peer_id


def test_only_an_observer_with_a_passport_is_let_through_to_peers_behind_relays() -> None:
    """Peers behind relays do their own admission checks, which tests/unit/net/test_relayed_streams.py covers."""

    async def main() -> None:
        request = wire.RelayTo(peer_identity(2).peer_id)
        async with server_after_three_rounds() as server:
            stream = await server.caller(OBSERVER_PASSPORT).open(HOST.peer_id, request, LIMIT_S)
            stream.close()
            await asyncio.sleep(1.0)
            assert server.protocol_requests == [request]
            assert not server.server_events

            with pytest.raises(ProtocolError, match="refused"):
                await server.caller(NO_PASSPORT).ask(HOST.peer_id, request, wire.Missing, MAX_BYTES, LIMIT_S)
            assert server.protocol_requests == [request]
            assert len(server.server_events) == 1

    run_virtual(main())


def test_same_identity_with_a_peer_passport_is_served_as_a_peer() -> None:
    """Shows that the refusals above depend on the passport's role, and not on the identity."""

    async def main() -> None:
        async with server_after_three_rounds() as server:
            caller = server.caller(make_passport(MEMBERS_CHARTER, role="peer"))

            stream = await caller.open(HOST.peer_id, wire.GetStatus(), LIMIT_S)
            await asyncio.sleep(1.0)
            stream.close()

            assert server.protocol_requests == [wire.GetStatus()]

    run_virtual(main())


def test_a_members_run_tells_a_stranger_why_it_sees_little() -> None:
    async def main() -> None:
        async with server_after_three_rounds() as server:
            view = await server.observe(NO_PASSPORT)

        assert view.head == 0
        assert not view.rounds
        assert not view.links.names
        assert any("--passport" in remark for remark in view.remarks)
        assert server.ledger.totals[Kind.OBSERVED] == 0

    run_virtual(main())


def test_open_run_shows_strangers_everything_except_traffic_between_peers() -> None:
    async def main() -> None:
        async with server_after_three_rounds(replace(MEMBERS_CHARTER, admission=Admission(kind="open"))) as server:
            view = await server.observe(NO_PASSPORT)

        assert view.head == 3
        assert view.totals.sent_bytes > 0
        assert not view.links.names

    run_virtual(main())


def test_the_loss_on_private_data_is_not_published() -> None:
    async def main() -> None:
        async with server_after_three_rounds(label=Label.PRIVATE) as server:
            view = await server.observe(OBSERVER_PASSPORT)

        host = next(row for row in view.peers if row.peer == HOST.peer_id)
        assert host.loss is None
        assert not any(row.loss for row in view.rounds)
        assert host.tokens_per_s > 0

    run_virtual(main())


def test_client_that_asks_too_often_is_told_to_wait() -> None:
    async def main() -> None:
        async with server_after_three_rounds() as server:
            caller = server.caller(OBSERVER_PASSPORT)
            refusal_codes: list[str] = []
            served = 0
            began_s = monotonic_s()

            for _ in range(20):
                stream = await caller.open(HOST.peer_id, wire.Observe(0), LIMIT_S)
                answer = await stream.receive(wire.Observed | wire.Refusal, MAX_BYTES)
                stream.close()
                if isinstance(answer, wire.Refusal):
                    refusal_codes.append(answer.code)
                else:
                    served += 1

            assert set(refusal_codes) == {TOO_OFTEN}
            assert 1 <= served <= 1 + (monotonic_s() - began_s) / MIN_INTERVAL_S

    run_virtual(main())


def test_invalid_record_is_not_accepted() -> None:
    record_with_empty_value = b"\x81\xa5value\xc4\x01\x80"  # in msgpack

    async def send_invalid_record(stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        permit = gate.check_observation(recipient=stream.remote, is_admitted=True, admission="open")
        assert isinstance(permit, Permit)
        await stream.send(wire.Observed(None, 3), permit)
        await stream.send(wire.ObservedRecord(record_with_empty_value), permit)
        await stream.send(wire.Missing())

    async def main() -> None:
        async with server_after_three_rounds() as server:
            server.server.observe = send_invalid_record
            view = await server.observe(OBSERVER_PASSPORT)

        assert view.head == 0
        assert any("sent something invalid" in remark for remark in view.remarks)

    run_virtual(main())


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
    ids=lambda changes: ", ".join(changes),
)
def test_impossible_figures_in_a_peers_summary_are_refused(changes: dict[str, Any]) -> None:
    valid = wire.Summary(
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
    summary_to_seen(HOST.peer_id, valid, now_s=1.0)

    with pytest.raises(ProtocolError):
        summary_to_seen(HOST.peer_id, replace(valid, **changes), now_s=1.0)


def test_an_observer_of_a_small_public_run_is_warned_of_its_troubles() -> None:
    async def main() -> None:
        simulation = await start_small_run(trainers=1)
        server = ObservedServer(simulation)
        await server.listen()
        server.status.see(NOW_S, events.TooSlow(round=2, step_s=90.0, limit_s=60.0))
        server.status.see(NOW_S, events.HardwareFault(round=2, peer=HOST.peer_id, reason="", is_repaired=True))

        view = await server.observe(NO_PASSPORT)

        for expected in ("a step takes 90.0 s", "round 2: faulty hardware"):
            assert any(expected in remark for remark in view.remarks), view.remarks
        assert not any("only one peer votes" in remark for remark in view.remarks), "a stranger cannot mend that"
        # The run's server is in every roster, but only the trainer is counted.
        assert {(row.peers, row.trainers, row.counted) for row in view.rounds if row.verified} == {(2, 1, 1)}

        charter = simulation.charter
        passport = passports.issue(MEMBER_KEYS[0], charter, OBSERVER.peer_id, "DE", charter.run.expires, CREATED_S)
        members_view = await server.observe(passports.encode(passport), is_member=True)
        assert any("only one peer votes" in remark for remark in members_view.remarks)
        await finish_and_check(simulation)

    run_virtual(main())


@pytest.mark.parametrize(("label", "first_rounds"), [(Label.OPEN, [1, 8, 16]), (Label.PRIVATE, [89, 90, 91])])
def test_a_peer_publishes_its_loss_from_the_first_round_on_if_its_data_allows(
    label: Label, first_rounds: list[int]
) -> None:
    status = PeerStatus(Run(consortium_charter(genesis=3, elements=ONE_CHUNK)), HOST)
    for sample in make_run_events(rounds=100):
        status.see(sample.at, sample.event)

    sealed = status.sealed(NOW_S, gate=Gate(region="eu", label=label, min_contributors=1), with_links=False)

    published = [part.round for part in wire.unseal(sealed, wire.Summary).rounds]
    assert published[:3] == first_rounds
    assert published[-12:] == list(range(89, 101))
