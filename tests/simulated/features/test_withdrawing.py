"""Tests `tapestry run withdraw` in a simulated run of three members, who must all sign a rollback.

Peer 0 belongs to the member m0, and has a real state folder with its ledger and sessions. It trains on "manuals" from
the start, and on "letters" from a later round on.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.run.visit import Outcome
from peers.tools.cli.run_withdraw import Request, sign_after_preview, withdraw_in_run
from peers.tools.lineage.withdrawal import open_folders, withdraw_locally
from swarm import events
from swarm.chain.withdrawals import TracedWithdrawal, trace_withdrawals
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.identity.peer_id import PeerId
from swarm.node import proposals
from swarm.sovereignty import sessions
from swarm.sovereignty.gate import ActivePolicy
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.kept_bases import FOR_WITHDRAWAL, MAX_KEPT_BASES, KeptBases, pinned_rounds
from tests.charters import consortium_charter
from tests.legacy_charters import charter_of_0_10
from tests.simulated.features.commands import run_rollback, run_sign_file, unanimous_founders
from tests.simulated.relayed import RelayedSimulation
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import (
    counted_peers,
    has_noted,
    id_of,
    in_virtual_time,
    round_context,
    start_peers,
    wait_until,
)
from tests.simulation import MEMBER_KEYS
from tests.unit.peers.tools.lineage.state_folders import make_data_used

POLICY = ActivePolicy("ab" * 32, Restrictions())
LARGE_DISK_BYTES = 10**12
BEYOND_CHECKPOINTS = 12
"""After this many rounds, the ordinary checkpoints no longer reach back."""
THREE_MEMBERS = consortium_charter(3, members=3, elements=600)
THREE_MEMBERS_OF_0_10 = charter_of_0_10(3, elements=512)


class Consortium:
    """The run, and the state folder of its peer 0."""

    def __init__(self, state: Path, ledger: Ledger) -> None:
        self.state = state
        self._ledger = ledger
        self.is_dialable = True
        """Whether peer 0 is dialable from its next start on."""

    async def begin(self, charter: Charter = THREE_MEMBERS) -> None:
        """Train a few rounds, of which none sees the letters."""
        members = len(charter.members)
        charter = replace(charter, founders=unanimous_founders(3))
        signed = SignedCharter(charter=charter)
        for key in MEMBER_KEYS[:3]:
            signed = sign_charter(signed, key)
        files.write(self.state / "charter.toml", signed)
        self.sim = RelayedSimulation(charter)
        await start_peers(self.sim, range(1, members))
        await self.train_on("manuals", rounds=3)
        for number in (1, 2):
            proposals.open_board(self.sim.peers[number].engine, None)

    async def train_on(self, *names: str, rounds: int, free_bytes: int = LARGE_DISK_BYTES) -> int:
        """Restart peer 0 with these data sets for some rounds, and return the first round that has counted them."""
        sim = self.sim
        earlier = sim.peers.get(0)
        if earlier is not None:
            sim.kill(0)
            await sim.until_round(sim.committed(1) + 2, 1)  # Its last update has been counted or lost by then.
        data = [make_data_used(name, Label.OPEN) for name in names]
        sessions.begin_session(self.state, self._ledger, policy="", data=data, isolation="none", owner="m0", at=0.0)

        machine = sim._machine(0)
        kept = KeptBases(sim.run_info, id_of(0), machine.store, None, names, lambda: free_bytes, machine.log_event)
        if earlier is not None:  # A real peer reads them from its folder.
            kept._bases = self._kept._bases
            machine.store.pinned[FOR_WITHDRAWAL] = pinned_rounds(kept._bases)
        self._kept = kept

        first_round = sim.committed(1) + 1
        await sim.start(0, dialable=self.is_dialable, policy=POLICY, ledger=self._ledger, kept_bases=kept)
        await sim.until_round(first_round + rounds, 0, 1)
        return next(number for number in range(first_round, sim.committed(1) + 1) if 0 in counted_peers(sim, 1, number))

    async def withdraw_letters(self, *, stopped: frozenset[PeerId] = frozenset(), name: str = "") -> Outcome:
        """Run the command, whose peer has already been restarted without the letters."""
        folders = open_folders("letters", [self.state])
        request = Request(folders=folders, stopped=withdraw_locally(folders), stopped_peers=stopped, name=name)
        return await run_as_member(self.sim, partial(withdraw_in_run, request), through=1)

    async def add_and_remove_letters(self, *, rounds: int, free_bytes: int = LARGE_DISK_BYTES) -> int:
        """Train on the letters too, and then without them again. Return the first round that has counted them."""
        first_round = await self.train_on("manuals", "letters", rounds=rounds, free_bytes=free_bytes)
        await self.train_on("manuals", rounds=2, free_bytes=free_bytes)
        return first_round

    async def sign(self, proposed: Outcome) -> Outcome:
        """Have the other two members sign a proposal, and wait until the run has continued."""
        await run_sign_file(self.sim, proposed.fields["file"], member=1)
        signed = await run_sign_file(self.sim, proposed.fields["file"], member=2)
        await wait_until(lambda: all(peer.events_of(events.ChainSwitched) for peer in self.sim.peers.values()))
        await self.sim.until_round(self.sim.committed(1) + 3, 1)
        return signed

    def withdrawals(self) -> list[TracedWithdrawal]:
        """Return what another member's records say."""
        return trace_withdrawals(self.sim.run_info, self.sim.peers[1].store.load_record)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Consortium]:
    monkeypatch.chdir(tmp_path)  # Proposals are written to the current folder.
    state = tmp_path / id_of(0)  # A ledger without signed heads belongs to the peer that its folder is named after.
    state.mkdir()
    with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
        yield Consortium(state, ledger)


@in_virtual_time
async def test_signed_run_returns_to_the_base_from_before_the_data(run: Consortium) -> None:
    await run.begin()
    first_round = await run.add_and_remove_letters(rounds=BEYOND_CHECKPOINTS)
    clean_state = run.sim.decided(1, first_round - 1).value.state_digest

    proposed = await run.withdraw_letters()
    abandoned = run.sim.decided(1, run.sim.committed(1))
    assert run.sim.peers[1].store.map_results(abandoned.value.round, abandoned.digest) is not None
    signed = await run.sign(proposed)

    assert run.sim.peers[1].store.map_results(abandoned.value.round, abandoned.digest) is None
    assert has_noted(run.sim, 1, "has deleted its checkpoints")
    assert proposed.fields["round"] == first_round - 1
    assert "m0 has withdrawn a data set" in signed.lines[0]
    assert f"goes back to round {first_round - 1}: that gives up" in signed.lines[1]
    assert run.sim.decided(1, first_round).value.base_digest == clean_state
    (traced,) = run.withdrawals()
    assert traced.stated_in == first_round
    assert traced.first_affected == 0
    assert b"letters" not in (run.sim.peers[1].store.load_record(first_round) or b"letters")

    repeated = await run.withdraw_letters()
    assert "nothing to retrain" in repeated.lines[-1]
    await run.sim.finish()


@pytest.mark.parametrize("charter", [THREE_MEMBERS, THREE_MEMBERS_OF_0_10], ids=["today", "0.10"])
@in_virtual_time
async def test_base_that_only_a_peer_behind_nat_has_kept_serves(run: Consortium, charter: Charter) -> None:
    await run.begin(charter)
    run.is_dialable = False
    first_round = await run.add_and_remove_letters(rounds=BEYOND_CHECKPOINTS)
    clean_state = run.sim.decided(1, first_round - 1).value.state_digest

    signed = await run.sign(await run.withdraw_letters())

    assert run.sim.decided(1, first_round).value.base_digest == clean_state
    assert signed.fields["round"] == first_round - 1
    assert id_of(0) not in signed.fields["voters"]
    await run.sim.finish()


@in_virtual_time
async def test_member_without_room_in_its_quota_states_nothing_and_still_proposes(
    run: Consortium, monkeypatch: pytest.MonkeyPatch
) -> None:
    await run.begin()
    first_round = await run.add_and_remove_letters(rounds=3)
    monkeypatch.setattr("swarm.charter.epochs.Rules.may_revoke_alone", lambda rules, key: False)

    proposed = await run.withdraw_letters()
    await run.sim.until_round(run.sim.committed(1) + 3, 1)

    assert not proposed.fields["is_stated"]
    assert not run.withdrawals()
    assert proposed.fields["round"] == first_round - 1
    await run.sim.finish()


@in_virtual_time
async def test_refused_withdrawal_is_on_record_and_repeating_it_adds_nothing(run: Consortium) -> None:
    await run.begin()
    first_round = await run.add_and_remove_letters(rounds=3)

    proposed = await run.withdraw_letters(name="cabinet papers")
    await run.sim.until_round(run.sim.committed(1) + 3, 1)
    repeated = await run.withdraw_letters()

    assert "if they do not sign" in proposed.lines[-1]
    assert proposed.fields["proposal"]
    assert repeated.fields["proposal"] == proposed.fields["proposal"]
    (traced,) = run.withdrawals()
    assert traced.first_affected == first_round
    assert traced.withdrawal.name == "cabinet papers"
    await run.sim.finish()


@in_virtual_time
async def test_without_a_kept_base_the_run_goes_further_back(run: Consortium) -> None:
    await run.begin()
    run.sim.peers[1].store.keeps_initial_state = True
    await run.add_and_remove_letters(rounds=BEYOND_CHECKPOINTS, free_bytes=0)

    proposed = await run.withdraw_letters()
    await run.sign(proposed)

    assert has_noted(run.sim, 0, "is no longer kept")
    assert proposed.fields["round"] == 0
    assert run.withdrawals()[0].first_affected == 0
    await run.sim.finish()


@in_virtual_time
async def test_withdrawal_that_loses_to_another_rollback_can_be_repeated(run: Consortium) -> None:
    await run.begin()
    first_round = await run.add_and_remove_letters(rounds=5)
    other = await run_rollback(run.sim, to_round=run.sim.committed(1) - 1)

    proposed = await run.withdraw_letters()
    other_signed = await run.sign(other)

    assert any("whichever is signed first" in line for line in proposed.lines)
    assert any(f"--before {first_round}" in line for line in other_signed.lines)
    assert run.withdrawals()[0].first_affected == first_round

    await run.sign(await run.withdraw_letters())
    await wait_until(lambda: [traced.stated_in for traced in run.withdrawals()] == [first_round])
    await run.sim.finish()


@in_virtual_time
async def test_nothing_is_signed_while_another_peer_of_the_member_may_train_on_the_data(run: Consortium) -> None:
    await run.begin()
    await run.sim.start(3)
    await run.add_and_remove_letters(rounds=3)

    held_back = await run.withdraw_letters()
    proposed = await run.withdraw_letters(stopped=frozenset({id_of(3)}))

    assert held_back.fields["training_elsewhere"] == [id_of(3)]
    assert not held_back.fields["is_stated"]
    assert proposed.fields["is_stated"]
    assert proposed.fields["missing_peers"] == (id_of(3),)
    await run.sim.finish()


@in_virtual_time
async def test_run_with_older_peers_gets_a_rollback_that_they_can_read(run: Consortium) -> None:
    await run.begin(THREE_MEMBERS_OF_0_10)
    first_round = await run.add_and_remove_letters(rounds=3)

    proposed = await run.withdraw_letters()
    await run.sign(proposed)

    assert proposed.fields["round"] == first_round - 1
    assert b"retraining" not in (run.sim.peers[1].store.load_restarts() or b"retraining")
    assert run.withdrawals() == []
    await run.sim.finish()


@in_virtual_time
async def test_number_of_kept_bases_is_limited(run: Consortium) -> None:
    await run.begin()

    for number in range(MAX_KEPT_BASES + 1):
        await run.train_on(f"version {number}", rounds=2)

    assert len(run.sim.peers[0].store.pinned[FOR_WITHDRAWAL]) == MAX_KEPT_BASES
    await run.sim.finish()


@in_virtual_time
async def test_report_is_short_and_is_not_repeated_after_the_question(run: Consortium) -> None:
    await run.begin()
    await run.add_and_remove_letters(rounds=3)
    folders = open_folders("letters", [run.state])
    request = Request(folders=folders, stopped=withdraw_locally(folders))

    preview = await run_as_member(run.sim, partial(withdraw_in_run, request, signs=False), through=1)
    await run.sim.until_round(run.sim.committed(1) + 2, 1)
    signed = await run_as_member(run.sim, partial(sign_after_preview, request, preview), through=1)

    screen = "\n".join([*preview.lines, *signed.lines])
    for fact in ("letters: in rounds", "held by m0, m1, m2", "goes back to round", "tapestry run sign "):
        assert screen.count(fact) == 1, screen
    assert "reason" not in screen
    assert id_of(1) not in "".join(preview.lines)
    assert {"last_clean", "holders", "copies", "cost"} <= signed.fields.keys()
    await run.sim.finish()


@in_virtual_time
async def test_all_members_keep_voting_when_retraining_begins_in_a_run_that_tolerates_a_fault(run: Consortium) -> None:
    await run.begin(consortium_charter(4, members=4, elements=600))
    await run.add_and_remove_letters(rounds=3)

    signed = await run.sign(await run.withdraw_letters())

    assert set(signed.fields["voters"]) == {id_of(number) for number in range(4)}
    voter_set = round_context(run.sim, 1).voter_set
    assert voter_set.term > 0
    assert voter_set.peers == {id_of(number) for number in range(4)}
    assert voter_set.faults == 1
    await run.sim.finish()
