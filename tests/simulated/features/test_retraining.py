"""Tests that a run which has finished, or is finishing, retrains without withdrawn data up to its earlier end.

Three members have a peer each. The members m0 and m1 must both sign a rollback, and m0 withdraws the data.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.run.restart import _go_back
from peers.cli.run.visit import Outcome, Visit
from peers.tools.cli.retraining import propose_retraining
from swarm import events
from swarm.chain.position import stored_end, stored_position
from swarm.chain.records import Record
from swarm.chain.withdrawals import trace_withdrawals
from swarm.charter import proposal
from swarm.charter.manifest import Charter
from swarm.charter.needs import carries_withdrawals
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import ProtocolError, UsageError
from swarm.net import wire
from swarm.node import proposals
from swarm.node.finish_notices import FinishNotices
from swarm.node.finish_watch import FinishWatch
from swarm.node.retraining import wait_for_retraining
from swarm.observer.steering import Steering
from swarm.round.timing import handover
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import charter_of_0_10
from tests.simulated.features.commands import run_finish, run_rollback, run_sign_file, unanimous_founders
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import has_noted, in_virtual_time, round_context, start_peers, wait_until
from tests.simulation import FakeTrainer, SimPeer, Simulation

PEERS = range(3)
CHARTER = consortium_charter(len(PEERS), members=len(PEERS), elements=600)
FIRST_AFFECTED = 3
TRAINED_ROUNDS = 8


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # Proposals are written to the current folder.


class Consortium(Simulation):
    """A run whose peers start as a node does. One without a trainer stays after the finish."""

    def __init__(self, charter: Charter = CHARTER, *, planned_rounds: int | None = None) -> None:
        governance = replace(charter.governance, amend_threshold=1)
        # Without a cap on its weight, one member may retrain alone.
        charter = change_charter(
            charter, founders=unanimous_founders(2), governance=governance, weights={"cap_percent": 100}
        )
        super().__init__(charter, rounds=planned_rounds)

    async def _live(self, peer: SimPeer, training_s: Callable[[], float]) -> None:
        engine = peer.engine
        await self._load_rules(peer)
        await engine.start([other.id for other in self.peers.values() if other is not peer])
        board = proposals.open_board(engine, None)
        if peer.trains:
            await wait_for_retraining(engine.ctx, board, self.rounds)
        elif handover.is_over(engine.ctx):
            await engine.wait_for_restart()
        await engine.catch_up()
        if peer.trains:
            await engine.run(FakeTrainer(peer.number, training_s), self.rounds)
        else:
            await engine.run(None, None)

    async def train(self) -> None:
        await start_peers(self, PEERS)
        self.peers[0].store.keeps_initial_state = True
        await self.until_round(TRAINED_ROUNDS)

    async def until_ended(self, *numbers: int) -> None:
        """Wait until these peers would exit, and raise if one has crashed."""
        await asyncio.wait_for(asyncio.gather(*(self.peers[number].task for number in numbers)), 600.0)

    async def exit_all_and_start_one_that_stays(self) -> None:
        await self.until_ended(*PEERS)
        await self.finish()
        await asyncio.sleep(120.0)
        await self.start(0, trains=False)
        await asyncio.sleep(30.0)

    async def withdraw(self, *, has_quota: bool = True) -> Outcome:
        """State a withdrawal if the run can carry one, and propose the retraining."""

        async def command(visit: Visit) -> Outcome:
            steering = Steering(visit.entrance, visit.report)
            await steering.refresh()
            if has_quota and carries_withdrawals(self.charter):
                data = Withdrawal(id="ab" * 32, member="m0", kind="dataset", first_round=FIRST_AFFECTED)
                revocation = Revocation(run_id=self.run_info.id, key=visit.key.peer_id, reason="why", data=data)
                signed = proposal.add_signature(SignedRevocation(revocation=revocation), steering.rules, visit.key)
                await steering.deliver([proposal.encode(signed)])
            outcome = Outcome({"cost": None})
            await propose_retraining(visit, FIRST_AFFECTED, [], outcome, signs=True)
            return outcome

        return await run_as_member(self, command)

    async def sign(self, proposed: Outcome) -> Outcome:
        return await run_sign_file(self, proposed.fields["file"], member=1)

    def check_retrained(self, last_round: int, *numbers: int) -> None:
        """Check that these peers have ended in this round with one model, which has not seen the data."""
        assert {self.committed(number) for number in numbers} == {last_round}
        assert len({round_context(self, number).head.state_digest for number in numbers}) == 1
        (traced,) = trace_withdrawals(self.run_info, self.peers[numbers[0]].store.load_record)
        assert traced.first_affected == 0
        # Only the record that begins the retraining may lack updates.
        assert all(self.decided(numbers[0], number).trained for number in range(traced.stated_in + 1, last_round + 1))


@pytest.mark.parametrize("final_rounds", [1, 4])
@in_virtual_time
async def test_finished_run_retrains_up_to_its_last_round(final_rounds: int) -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=final_rounds)).fields["last_round"]
    await run.exit_all_and_start_one_that_stays()
    earlier_decay = round_context(run, 0).head.rules.lr_decay

    proposed = await run.withdraw()
    await run.start(1)  # before the last signature
    await wait_until(lambda: has_noted(run, 1, "waits for the founders' signatures"))
    signed = await run.sign(proposed)
    await run.until_ended(0, 1)
    await run.start(2)  # after the retraining
    await run.until_ended(2)

    new_end = f"the run trains again up to round {last_round}, and finishes there with a new final model"
    assert new_end in proposed.lines
    assert new_end in signed.lines
    run.check_retrained(last_round, *PEERS)
    assert stored_end(run.run_info, run.peers[2].store.load_record).rules.lr_decay == earlier_decay
    (rolled_back,) = run.peers[2].events_of(events.RolledBack)
    assert rolled_back.is_retraining
    assert sorted(rolled_back.members) == ["m0", "m1"]
    await run.finish()


@in_virtual_time
async def test_finished_peer_waits_for_a_retraining_whose_withdrawal_is_not_stated() -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=1)).fields["last_round"]
    await run.exit_all_and_start_one_that_stays()

    proposed = await run.withdraw(has_quota=False)
    await run.start(1)
    await wait_until(lambda: has_noted(run, 1, "waits for the founders' signatures"))
    await run.sign(proposed)
    await run.until_ended(0, 1)

    assert round_context(run, 1).voter_set.term > 0
    assert run.committed(1) == last_round
    await run.finish()


@in_virtual_time
async def test_open_rollback_that_would_end_at_once_does_not_pass_for_the_retraining() -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=1)).fields["last_round"]
    await run.exit_all_and_start_one_that_stays()
    plain = await run_as_member(run, partial(_go_back, FIRST_AFFECTED - 1, or_earlier=True))

    signed = await run.sign(await run.withdraw(has_quota=False))

    assert signed.fields["round"] == plain.fields["round"]
    assert round_context(run, 0).head.rules.last_round == last_round
    await run.finish()


@in_virtual_time
async def test_retraining_waits_for_trainers_and_keeps_its_end_through_another_rollback() -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=1)).fields["last_round"]
    await run.exit_all_and_start_one_that_stays()
    committed = (await run.sign(await run.withdraw())).fields["committed"]

    await asyncio.sleep(300.0)
    assert run.committed(0) == committed
    with pytest.raises(UsageError, match=f"retraining, and finishes by itself with round {last_round}"):
        await run_finish(run, rounds=1)

    await run.sign(await run_rollback(run, to_round=committed - 1))
    await start_peers(run, (1, 2))  # after the last signature
    await run.until_ended(*PEERS)
    run.check_retrained(last_round, *PEERS)
    await run.finish()


@in_virtual_time
async def test_pending_finish_keeps_its_round_and_no_leader_can_state_another() -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=14)).fields["last_round"]

    clean_round = (await run.sign(await run.withdraw())).fields["round"]
    await run.until_ended(*PEERS)

    run.check_retrained(last_round, *PEERS)
    record = wire.decode(run.decided(0, clean_round + 1).record, Record)
    position = stored_position(run.run_info, run.peers[0].store.load_record, clean_round)
    restarted = position.restarted(run.run_info, record.restarts)
    with pytest.raises(ProtocolError, match="another round than the founders have signed"):
        restarted.read(run.run_info, wire.with_fields(record.value, finish_from=clean_round + 1))
    await run.finish()


@in_virtual_time
async def test_run_that_has_ended_as_planned_retrains_up_to_its_planned_round() -> None:
    run = Consortium(planned_rounds=TRAINED_ROUNDS)
    await run.train()
    await run.exit_all_and_start_one_that_stays()

    proposed = await run.withdraw()
    await run.start(1)
    await wait_until(lambda: has_noted(run, 1, "waits for the founders' signatures"))
    await run.sign(proposed)
    await run.start(2)
    await run.until_ended(1, 2)

    run.check_retrained(TRAINED_ROUNDS, 1, 2)
    await run.finish()


@in_virtual_time
async def test_finished_peer_exits_without_a_proposal_and_learns_of_a_retraining_that_it_has_missed() -> None:
    run = Consortium()
    await run.train()
    last_round = (await run_finish(run, rounds=1)).fields["last_round"]
    await run.exit_all_and_start_one_that_stays()
    await run.start(2)
    await run.until_ended(2)
    run.kill(2)
    await asyncio.sleep(120.0)

    await run.sign(await run.withdraw())
    await run.start(1)
    await run.until_ended(0, 1)
    notices = FinishNotices()
    for ctx in (round_context(run, 0), round_context(run, 1)):
        notice = wire.FinishNotice(ctx.run.id, last_round, ctx.voter_set.term, ctx.peer.passport.encoded())
        notices.add([ctx.peer.seal(notice)], ctx.run.rules)
    await run.finish()
    await run.start(2)
    await run.until_ended(2)

    ended = await FinishWatch(round_context(run, 2), [], notices).check_at_start()
    assert (ended.is_final, ended.missed_round) == (False, last_round)
    assert "final-model is the earlier one" in ended.reason
    await run.finish()


@in_virtual_time
async def test_plain_rollback_still_ends_at_once_and_says_so_before_the_last_signature() -> None:
    run = Consortium()
    await run.train()
    await run_finish(run, rounds=1)
    await run.exit_all_and_start_one_that_stays()

    signed = await run.sign(await run_rollback(run, to_round=0))
    await run.start(1)
    await run.until_ended(0, 1)

    assert any("ends again with round 1 at the latest" in line for line in signed.lines)
    assert run.committed(1) == 1
    assert b"finish_from" not in run.decided(1, 1).record
    await run.finish()


@in_virtual_time
async def test_run_with_older_peers_is_not_offered_a_retraining_that_its_finish_would_end() -> None:
    run = Consortium(charter_of_0_10(len(PEERS), elements=600))
    await run.train()
    await run_finish(run, rounds=25)

    refused = await run.withdraw()

    assert "`tapestry run finish --cancel`" in refused.lines[0]
    assert "file" not in refused.fields
    await run.finish()
