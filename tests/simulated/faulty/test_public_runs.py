"""Tests that volunteers never vote or lead in a public run, and that `tapestry run trust` admits one.

Peer 0 is the founder's server. All other peers are volunteers unless a test admits them.
"""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from peers.cli.run import restart
from peers.cli.run.set_ import SetOptions
from peers.cli.run.trust import trust_peer
from peers.cli.run.visit import Outcome
from swarm import events
from swarm.chain.position import ChainPosition, check_batch, stored_position, walk_stored_chain
from swarm.charter import passport as passports
from swarm.charter.admission import Reason, Refused
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.errors import NetworkError, PassportError, UsageError
from swarm.net import wire
from swarm.node.admissions import ADMISSIONS_NAME, Admissions
from swarm.node.discovery.naming import Naming
from swarm.node.engine import Engine
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.text.display_names import NAME_FILE
from tests.charters import open_charter
from tests.governing import change_charter
from tests.simulated.features.commands import run_ban, run_set
from tests.simulated.steering import begin_rollback, run_as_member
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    has_noted,
    id_of,
    ids_of,
    in_virtual_time,
    latest_round,
    round_context,
    run_more_rounds,
    start_timed_run,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation

SERVER = 0
OPEN_CHARTER = open_charter(round_s=ROUND_S, ceiling_s=10.0)


def as_public(charter: Charter) -> Charter:
    return with_needs(change_charter(charter, admission={"volunteers": "train"}))


def engine_of(sim: Simulation, number: int) -> Engine:
    engine = sim.peers[number].engine
    assert engine is not None
    return engine


def is_admitted(sim: Simulation, number: int) -> bool:
    return not engine_of(sim, number).passport.is_volunteer


async def kill_until_missed(sim: Simulation, number: int, *, by: int) -> None:
    """Kill a peer, and wait until another one no longer sees its announcement."""
    sim.kill(number)
    await wait_until(lambda: id_of(number) not in engine_of(sim, by).announced())


def leaders_so_far(sim: Simulation) -> set[str]:
    return {attempt.leader for attempt in swarm_events(sim, events.AttemptStarted)}


class PublicRun:
    """A simulated run with volunteers whose peers also keep names and passports in state folders, as real nodes do."""

    def __init__(self, folder: Path, charter: Charter | None = None) -> None:
        self.sim = Simulation(charter or as_public(OPEN_CHARTER))
        self.folder = folder

    async def begin(self, *names: str) -> None:
        """Start the server and a volunteer for each name, and wait until the server knows those names."""
        for number, name in enumerate(("", *names)):
            await self.start(number, name)
        await self.sim.until_round(3)

    async def start(self, number: int, name: str = "") -> None:
        state = self.folder / str(number)
        state.mkdir(exist_ok=True)
        (state / NAME_FILE).write_text(name)
        peer = await self.sim.start(number, trains=number != SERVER)
        engine = engine_of(self.sim, number)
        await wait_until(lambda: engine.ctx is not None and engine.background_tasks)

        wall_clock = round_context(self.sim, number).peer.wall_clock
        admissions = Admissions(engine, state, wall_clock, peer.log_event)
        engine.naming = Naming(self.sim.run_info, peer.identity, "DE", state, wall_clock(), lambda text: None)
        for work in (admissions.keep_delivering(), engine.naming.keep(engine.caller, lambda: engine.ctx)):
            engine.background_tasks.append(asyncio.create_task(work))

    async def trust(self, typed: str, jurisdiction: str | None = None, through: int = SERVER) -> Outcome:
        return await run_as_member(self.sim, partial(trust_peer, typed, jurisdiction), through=through)


# --- who votes --------------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_volunteers_train_and_own_chunks_but_rounds_pause_while_the_only_admitted_peer_is_away() -> None:
    sim = await start_timed_run(3, charter=as_public(OPEN_CHARTER), rounds=4)
    assert counted_peers(sim, SERVER) == {1, 2, 3}
    await wait_until(lambda: round_context(sim, SERVER).aggregator.reduction, every_s=0.001)
    reduction = round_context(sim, SERVER).aggregator.reduction
    assert reduction.plan.owned(reduction.roster.index[id_of(1)])
    await run_more_rounds(sim, 1)

    await engine_of(sim, SERVER).hand_over()
    assert has_noted(sim, SERVER, "no other admitted peer can be dialled")
    sim.kill(SERVER)
    last_round = latest_round(sim)
    await asyncio.sleep(5 * ROUND_S)
    assert latest_round(sim) == last_round

    await sim.start(SERVER, trains=False)
    await run_more_rounds(sim, 2)
    assert leaders_so_far(sim) == {id_of(SERVER)}
    await finish_and_check(sim)


@in_virtual_time
async def test_three_admitted_peers_survive_the_loss_of_one_without_a_volunteers_vote() -> None:
    sim = Simulation(as_public(OPEN_CHARTER))
    for number in range(5):
        await sim.start(number, trains=number > 1, dialable=number != 2, is_admitted=number < 3)
    await sim.until_round(3)
    assert voting_peers(sim, 3) == {0, 1, 2}

    sim.kill(SERVER)
    await run_more_rounds(sim, 3)

    assert voting_peers(sim, 3) == {1}
    assert {3, 4} <= counted_peers(sim, 3)
    assert leaders_so_far(sim) <= ids_of((0, 1))
    await finish_and_check(sim)


@in_virtual_time
async def test_an_amendment_takes_the_votes_from_volunteers_by_every_way_of_reading_the_chain() -> None:
    sim = await start_timed_run(3, charter=OPEN_CHARTER)
    assert len(voting_peers(sim, SERVER)) == 3

    outcome = await run_set(sim, SetOptions(is_public=True))
    amended_round = outcome.fields["from_round"]
    await run_more_rounds(sim, 2)
    await sim.start(4)  # a newcomer replays the rounds
    await run_more_rounds(sim, 2)

    assert all(voting_peers(sim, number) == {SERVER} for number in sim.peers)
    run = sim.run_info
    load_record = sim.peers[SERVER].store.load_record
    records = []
    for position, decided in walk_stored_chain(run, load_record):
        records.append(decided.record)
        assert stored_position(run, load_record, position.round).voter_set == position.voter_set
        assert check_batch(run, ChainPosition.genesis(run), records)[0] == position
        if position.round >= amended_round:
            assert position.voter_set.voters == {id_of(SERVER)}
    assert len(records) >= amended_round + 4
    await finish_and_check(sim)


@in_virtual_time
async def test_making_a_run_without_spot_checks_public_warns_of_the_volunteers_weight() -> None:
    sim = await start_timed_run(2, charter=OPEN_CHARTER)
    assert not OPEN_CHARTER.weights.audited

    made_public = await run_set(sim, SetOptions(is_public=True))
    extended = await run_set(sim, SetOptions(days=1))

    assert any("no spot checks" in line for line in made_public.lines)
    assert not any("no spot checks" in line for line in extended.lines)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_run_is_not_made_public_while_no_admitted_peer_could_lead() -> None:
    sim = await start_timed_run(3, charter=OPEN_CHARTER)
    await kill_until_missed(sim, SERVER, by=1)

    with pytest.raises(UsageError, match="no admitted peer with an open port"):
        await run_set(sim, SetOptions(is_public=True), through=1)
    await finish_and_check(sim)


# --- `tapestry run trust` ---------------------------------------------------------------------------------------------


@in_virtual_time
async def test_trusted_volunteers_become_voters_and_a_ban_withdraws_both_their_passports(tmp_path: Path) -> None:
    run = PublicRun(tmp_path)
    sim = run.sim
    await run.begin("ada", "bo", "cy")
    volunteers_passport = engine_of(sim, 1).passport.signed()

    outcome = await run.trust("ada")
    await run.trust(id_of(2)[-8:])
    await run_more_rounds(sim, 2)

    assert id_of(1) in outcome.lines[0]
    assert outcome.fields["delivered"]
    assert voting_peers(sim, 3) == {0, 1, 2}
    founders_passport = passports.read(tmp_path / "1" / PASSPORT_NAME)
    assert founders_passport.signer == MEMBER_KEYS[0].peer_id
    assert "already" in (await run.trust("ada")).lines[0]

    await run_ban(sim, ["ada"])
    sim.kill(1)
    await run_more_rounds(sim, 1)
    ctx = round_context(sim, SERVER)
    for passport in (volunteers_passport, founders_passport):
        assert isinstance(ctx.run.rules.admit(passport, id_of(1), ctx.peer.wall_clock()), Refused)
    with pytest.raises(PassportError, match="is banned"):
        await run.trust(id_of(1))
    await sim.finish()


@pytest.mark.parametrize("is_online", [True, False], ids=["has its passport", "would get its passport later"])
@in_virtual_time
async def test_a_ban_in_an_open_run_withdraws_both_passports_too(tmp_path: Path, is_online: bool) -> None:
    run = PublicRun(tmp_path, OPEN_CHARTER)
    sim = run.sim
    await run.begin("ada", "bo")
    volunteers_passport = engine_of(sim, 1).passport.signed()
    if not is_online:
        await kill_until_missed(sim, 1, by=SERVER)
    await run.trust(id_of(1))
    await run_more_rounds(sim, 2)

    await run_ban(sim, [id_of(1)])
    if is_online:
        sim.kill(1)

    ctx = round_context(sim, SERVER)
    now_s = ctx.peer.wall_clock()
    founders_passport = ctx.run.rules.issue_passport(MEMBER_KEYS[0], id_of(1), "DE", passports.RUN_END, now_s)
    for passport in (volunteers_passport, founders_passport):
        assert ctx.run.rules.admit(passport, id_of(1), now_s) == Refused(Reason.REVOKED)
    await sim.finish()


@in_virtual_time
async def test_an_absent_volunteer_gets_its_passport_later_even_from_a_restarted_server(tmp_path: Path) -> None:
    run = PublicRun(tmp_path)
    sim = run.sim
    await run.begin("ada", "bo")
    await kill_until_missed(sim, 1, by=SERVER)

    outcome = await run.trust("ada")
    with pytest.raises(UsageError, match="give --jurisdiction"):
        await run.trust(id_of(3))
    await run.trust(id_of(3), "Germany")
    sim.kill(SERVER)
    with (tmp_path / "0" / ADMISSIONS_NAME).open("ab") as file:
        file.write(b"damaged")
    await run.start(SERVER)
    await run.start(1, "ada")
    await run.start(3)

    assert not outcome.fields["delivered"]
    assert outcome.fields["kept_by"] == [id_of(SERVER)]
    await wait_until(lambda: voting_peers(sim, SERVER) == {0, 1, 3})
    assert not is_admitted(sim, 2)
    await finish_and_check(sim)


@in_virtual_time
async def test_an_imitated_name_admits_nobody_and_only_members_can_leave_passports(tmp_path: Path) -> None:
    run = PublicRun(tmp_path)
    sim = run.sim
    await run.begin("ada", "\N{CYRILLIC SMALL LETTER A}da")

    with pytest.raises(UsageError, match=r"fits 2 peers.*Nobody was admitted") as refusal:
        await run.trust("ada")
    assert all(id_of(number) in refusal.value.__notes__[0] for number in (1, 2))
    with pytest.raises(UsageError, match="8 letters"):
        await run.trust(id_of(1)[-5:])

    # The passport is valid, but a volunteer sends it.
    passport = passports.issue(MEMBER_KEYS[0], sim.charter, id_of(2), "DE", passports.RUN_END, CREATED_S)
    request = wire.GivePassport(passports.encode(passport))
    answer = await engine_of(sim, 2).caller.ask(id_of(SERVER), request, wire.PassportTaken, wire.KIB, 5.0)
    await run_more_rounds(sim, 2)

    assert not answer.waits
    assert not is_admitted(sim, 1)
    assert not is_admitted(sim, 2)
    await finish_and_check(sim)


@in_virtual_time
async def test_recovery_and_rollback_name_a_volunteer_only_once_it_is_trusted(tmp_path: Path) -> None:
    run = PublicRun(tmp_path)
    sim = run.sim
    await run.begin("ada", "bo")
    await kill_until_missed(sim, SERVER, by=1)
    recover = partial(restart._recover, anyway=False)

    with pytest.raises(NetworkError, match="tapestry run trust"):
        await run_as_member(sim, recover, through=1)
    rollback = await begin_rollback(sim, through=1)
    with pytest.raises(NetworkError, match="no admitted peer"):
        await rollback.states()

    await run.trust(id_of(2), through=1)
    await asyncio.sleep(ROUND_S)
    outcome = await run_as_member(sim, recover, through=1)
    await run_more_rounds(sim, 2)

    assert outcome.fields["voters"] == [id_of(2)]
    assert voting_peers(sim, 1) == {2}
    await sim.finish()
