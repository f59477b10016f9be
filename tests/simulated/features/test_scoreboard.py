"""Tests of how scores travel between members' peers, two of which are behind NAT, and to an observer."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.run.members import leave_run
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.manifest import Charter
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.discovery.network import request_only_transport
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.reporting.observer_service import ObserverService
from swarm.node.reporting.score_release import ScoreRelease
from swarm.node.reporting.score_sharing import MIN_PAUSE_S, ScoreSharing
from swarm.node.training.messages import Measured
from swarm.node.training.own_scores import OwnScores
from swarm.observer.watcher import Watcher
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.sessions import begin_session
from swarm.storage.scoreboard import read_scoreboard
from swarm.telemetry.seen import ScoreboardSeen, Seen
from swarm.versioning.serialization import CURRENT_RELEASE
from tests.charters import consortium_charter
from tests.legacy_charters import charter_of_0_10
from tests.simulated.features.commands import run_rollback, unanimous_founders
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import finish_and_check, id_of, in_virtual_time, swarm_events, wait_until
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

CHARTER = replace(consortium_charter(genesis=3, members=3, elements=ONE_CHUNK), founders=unanimous_founders(1))
NAMES = [member.name for member in CHARTER.members]
FORBIDDING = ActivePolicy("", Restrictions(), score_rules=None)
SPREAD_S = 4 * MIN_PAUSE_S
"""A score reaches every peer's file within this time."""


class Member:
    """A running peer with the parts that the node process adds for scores. Its files are in the current folder."""

    def __init__(self, sim: Simulation, number: int, ledger: Ledger) -> None:
        self.peer = sim.peers[number]
        self.ledger = ledger
        self.state = Path(str(number))
        self.state.mkdir(exist_ok=True)
        engine = self.peer.engine
        self.gate = engine.ctx.peer.gate
        config = NodeConfig(join=(), state=str(self.state))
        self._scores = OwnScores(config, self.peer.log_event)
        self._release = ScoreRelease(config, self.peer.log_event)
        self.peer.on_event = self._see
        self.sharing = ScoreSharing(engine.ctx, engine.load_record, self.state, self._release)
        engine.score_sharing = self.sharing
        self.task = asyncio.create_task(self.sharing.keep_sharing())
        engine.background_tasks.append(self.task)

    def _see(self, event: events.AnyEvent) -> None:
        self._scores.see(event)
        self._release.see(event)

    def start_trainer(self) -> None:
        self.peer.log_event(events.TrainerReady(isolation="none", detail=""))

    def score(self, round_number: int, loss: float) -> None:
        sample = {"pieces": (loss,) * 16, "weights": (1,) * 16, "examples": 16}
        self._scores.record(Measured(round=round_number, name="secret", language="secret", kind="loss", **sample))

    def curves(self) -> dict[str, dict[int, float]]:
        """Return the curve of each member on this peer's stored scoreboard."""
        return {entry.member: dict(entry.scores[0].curve) for entry in read_scoreboard(self.state)}


async def start_members(charter: Charter = CHARTER) -> tuple[Simulation, list[Member]]:
    """Run two rounds, and let each member score rounds 0 and 1. Only the first peer can be dialled."""
    # The in-memory network does not tell peers each other's releases, so they assume the one that the charter needs.
    sim = Simulation(charter)
    sim.training_s = lambda: 15.0
    ledgers = [Ledger(None, lambda: 0.0) for _ in NAMES]
    for number, ledger in enumerate(ledgers):
        await sim.start(number, dialable=number == 0, ledger=ledger)
    await sim.until_round(2)

    members = [Member(sim, number, ledger) for number, ledger in enumerate(ledgers)]
    for member in members:
        member.start_trainer()
        member.score(0, 3.0)
        member.score(1, 2.0)
    return sim, members


@in_virtual_time
async def test_every_member_learns_who_loses() -> None:
    sim, members = await start_members()
    members[2].score(2, 4.0)
    await asyncio.sleep(SPREAD_S)

    for member in members:
        assert list(member.curves()) == NAMES
        assert member.curves()[NAMES[2]] == {0: 3.0, 1: 2.0, 2: 4.0}
        assert [alarm.member for alarm in member.peer.events_of(events.MemberScoreWorsened)] == [NAMES[2]]
        assert b"secret" not in (member.state / "scoreboard").read_bytes()
        assert member.ledger.totals[Kind.SCORES] > 0

    await sim.until_round(3)
    members[2].score(3, 1.0)
    await asyncio.sleep(SPREAD_S)
    assert swarm_events(sim, events.MemberScoreRecovered) == [events.MemberScoreRecovered(member=NAMES[2])] * 3
    await finish_and_check(sim)


@in_virtual_time
async def test_peer_that_shares_nothing_still_passes_scores_on() -> None:
    sim, (hub, second, _) = await start_members()
    hub.gate.set_policy(FORBIDDING)
    await asyncio.sleep(SPREAD_S)

    assert list(second.curves()) == NAMES[1:]
    assert hub.ledger.totals[Kind.SCORES] == 0
    assert hub.ledger.totals[Kind.PASSED_SCORES] > 0
    assert len(hub.peer.events_of(events.ScoreWithheld)) == 1
    await sim.finish()


@in_virtual_time
async def test_withdrawal_and_departure_remove_scores() -> None:
    sim, (hub, second, _) = await start_members()
    await asyncio.sleep(SPREAD_S)
    sent_bytes = second.ledger.totals[Kind.SCORES]

    second.gate.follow_withdrawals(lambda: "withdrawn")
    await asyncio.sleep(SPREAD_S)
    assert list(hub.curves()) == [NAMES[0], NAMES[2]]
    assert second.ledger.totals[Kind.SCORES] == sent_bytes

    await run_as_member(sim, leave_run, member=2)
    await wait_until(lambda: list(hub.curves()) == NAMES[:1], every_s=5)
    await sim.finish()


@in_virtual_time
async def test_stored_report_does_not_leave_under_a_stricter_policy() -> None:
    sim, (hub, second, _) = await start_members()
    await hub.sharing.deliver_last_scores()  # It can dial nobody, so it only stores its report.
    hub.task.cancel()
    hub.gate.set_policy(FORBIDDING)

    restarted = Member(sim, 0, hub.ledger)
    await asyncio.sleep(SPREAD_S)
    assert list(restarted.curves()) == NAMES
    assert list(second.curves()) == NAMES[1:]

    restarted.start_trainer()
    restarted.score(2, 1.0)
    await asyncio.sleep(SPREAD_S)
    assert list(restarted.curves()) == NAMES[1:]
    assert hub.ledger.totals[Kind.SCORES] == 0
    await sim.finish()


@in_virtual_time
async def test_new_policy_takes_scores_back_even_if_no_trainer_starts() -> None:
    sim, (hub, second, _) = await start_members()
    begin_session(second.state, second.ledger, policy="earlier", data=(), isolation="none", owner=NAMES[1], at=0.0)
    await asyncio.sleep(SPREAD_S)
    second.task.cancel()

    Member(sim, 1, second.ledger)
    await asyncio.sleep(SPREAD_S)

    assert list(hub.curves()) == [NAMES[0], NAMES[2]]
    await sim.finish()


@in_virtual_time
async def test_rollback_shortens_the_curves_for_good() -> None:
    sim, members = await start_members()
    await asyncio.sleep(SPREAD_S)
    abandoned = [held.sealed for held in members[0].sharing.board.reports.values()]

    await run_rollback(sim, to_round=0)
    await wait_until(lambda: len(swarm_events(sim, events.ChainSwitched)) == 3)
    members[0].sharing.board.merge(abandoned)
    await asyncio.sleep(SPREAD_S)

    for member in members:
        assert member.curves() == {name: {0: 3.0} for name in NAMES}
    await sim.finish()


@pytest.mark.parametrize(("scoring_s", "arrives"), [(7.0, True), (40.0, False)])
@in_virtual_time
async def test_stopping_peers_wait_a_limited_time_for_the_last_scores(scoring_s: float, arrives: bool) -> None:
    sim, members = await start_members()
    await asyncio.sleep(SPREAD_S)
    last_round = sim.committed(0) + 1
    await sim.until_round(last_round)
    began_s = monotonic_s()

    async def stop(member: Member, delay_s: float) -> float:
        await asyncio.sleep(delay_s)
        member.score(last_round, 1.0)
        await member.sharing.deliver_last_scores()
        await member.sharing.collect_last_scores(10.0)
        member.task.cancel()
        sim.kill(member.peer.number)
        return monotonic_s() - began_s

    stopped_after_s = await asyncio.gather(*map(stop, members, (0.0, 0.0, scoring_s), strict=False))

    assert max(stopped_after_s[:2]) <= 12.0
    for member in members[:2]:
        assert [last_round in curve for curve in member.curves().values()] == [True, True, arrives]
    await sim.finish()


@in_virtual_time
async def test_peers_of_an_older_release_are_sent_no_scores() -> None:
    sim, members = await start_members(charter_of_0_10(len(NAMES), elements=ONE_CHUNK))
    await asyncio.sleep(SPREAD_S)

    assert [list(member.curves()) for member in members] == [[name] for name in NAMES]
    assert not swarm_events(sim, events.FrameRefused)
    await finish_and_check(sim)


@in_virtual_time
async def test_only_an_observer_with_a_passport_gets_the_scoreboard() -> None:
    sim, (hub, _, _) = await start_members()
    await asyncio.sleep(SPREAD_S)
    engine = hub.peer.engine
    clock = engine.ctx.peer.wall_clock
    service = ObserverService(
        run_now=lambda: sim.run_info,
        gate=hub.gate,
        head=lambda: 2,
        load_record=engine.load_record,
        status=None,
        wall_clock=clock,
    )
    engine.server.observe = service.answer
    transport = request_only_transport(sim.network.transport(id_of(9)), Ledger(None, clock), CURRENT_RELEASE)
    passport = passports.issue(MEMBER_KEYS[0], sim.charter, id_of(9), "DE", clock() + 999, CREATED_S, "observer")

    async def connect(peer: PeerId, addresses: Sequence[str]) -> None:
        """The in-memory network needs no connections."""

    seen: list[Seen] = []
    watcher = Watcher(
        run=sim.run_info,
        caller=Caller(transport, wire.Hello(sim.run_info.id, passports.encode(passport))),
        dht=sim.dht.of(id_of(9)),
        entries=[],
        on_observation=seen.append,
        wall_clock=clock,
        connect=connect,
    )
    assert await Caller(transport).try_ask(id_of(0), wire.GetScores(()), wire.ScoresAre, 10**6, 5.0) is None
    await watcher.keep_watching(2)

    (board,) = [observation for observation in seen if isinstance(observation, ScoreboardSeen)]
    assert list(board.peers) == read_scoreboard(hub.state)
    await sim.finish()
