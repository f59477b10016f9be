"""A node whose trainer uses differential privacy: which updates it withholds, and what it reports.

The trainer counts its steps in a privacy *account*. With each update it sends a *receipt*, which states the account's
total and the update's own steps. The node keeps a *watermark*, the fewest steps that must have been made, and withholds
an update whose receipt shows less. That happens if somebody restores the account from an older copy.
"""

import math
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.joins import read_join
from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.node.training.messages import Progress, TrainerHello, UpdateMade, without_private_figures
from swarm.node.training.spending import (
    WATERMARK_FILE,
    PrivacySettings,
    PrivateTraining,
    Spending,
    find_lost_privacy,
    newest_spending,
)
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import Receipt, Spent
from tests.async_tests import in_real_time
from tests.simulation import peer_identity
from tests.unit.chain.samples import SampleRound, ballot_led_by, initial_head, make_chain, make_join, small_charter
from tests.unit.node.training.trainer_link import HEAD, TrainerLink, open_trainer_link

RUN = Run(small_charter())
OTHER_PEER = peer_identity(0)
ME = peer_identity(1)
TOKENS_PER_STEP = 128


def make_receipt(total_steps: int, *, update_steps: int = 3) -> Receipt:
    """Return a receipt of an account in which each step costs an epsilon of 0.1."""
    spent = Spent(
        unit="sequence",
        epsilon=total_steps / 10,
        delta=1e-6,
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        steps=total_steps,
        accountant="made up",
    )
    return Receipt(spent, update_steps)


async def is_confirmed(spending: Spending, total_steps: int, *, update_steps: int = 3) -> bool:
    receipt = make_receipt(total_steps, update_steps=update_steps)
    confirmed = await spending.confirm(receipt)
    assert confirmed in (receipt, None)
    return confirmed is not None


def make_rules(*, epsilon: float, **options: str) -> DpRules:
    return DpRules(epsilon=epsilon, noise_multiplier=1.0, max_grad_norm=1.0, **options)


def test_reports_omit_figures_that_depend_on_private_data() -> None:
    """The loss and the speed are left out, and tokens are computed from the number of steps."""
    progress = Progress(round=2, step=5, loss=1.25, tokens=613, tokens_per_s=99.5)
    update = UpdateMade(round=2, tokens=613, loss=1.25, steps=5, tokens_per_s=99.5, step_s=0.1, receipt=make_receipt(5))
    public_figures = {"loss": None, "tokens": 5 * TOKENS_PER_STEP, "tokens_per_s": 0.0}

    assert without_private_figures(progress, TOKENS_PER_STEP) == replace(progress, **public_figures)
    assert without_private_figures(update, TOKENS_PER_STEP) == replace(update, **public_figures)
    assert without_private_figures(TrainerHello("ab"), TOKENS_PER_STEP) == TrainerHello("ab")


@in_real_time
async def test_watermark_survives_restarts_and_refuses_a_rolled_back_account(tmp_path: Path) -> None:
    warnings: list[str] = []

    def restart_node() -> Spending:
        return Spending(tmp_path, warnings.append)

    assert await is_confirmed(restart_node(), 10)
    assert await is_confirmed(restart_node(), 10, update_steps=0)
    assert await is_confirmed(restart_node(), 15), "a killed trainer may have been charged for steps that were lost"
    assert await restart_node().confirm(None) is None
    assert not warnings

    # Three more steps make at least 18.
    assert not await is_confirmed(restart_node(), 17)
    assert "older copy" in warnings[0]

    # The steps of withheld updates raise the watermark too, to 21 and then to 24.
    assert not await is_confirmed(restart_node(), 20)
    assert await is_confirmed(restart_node(), 24)


def test_damaged_watermark_is_an_error(tmp_path: Path) -> None:
    (tmp_path / WATERMARK_FILE).write_bytes(b"{")

    with pytest.raises(StateError, match="damaged"):
        Spending(tmp_path, print)


def make_record_stating(spent: Spent, peer: Identity, original: SampleRound) -> bytes:
    """Return a round's record, without votes, in whose roster `peer` states that it has spent this much privacy."""
    roster = wire.unseal(original.value.roster, wire.Roster)
    joins = []
    for signed_join in roster.joins:
        if signed_join.author == peer.peer_id:
            signed_join = wire.seal(peer, replace(wire.unseal(signed_join, wire.Join), privacy=spent))
        joins.append(signed_join)

    (leader,) = [identity for identity in original.fleet if identity.peer_id == original.value.roster.author]
    value = replace(original.value, roster=wire.seal(leader, replace(roster, joins=tuple(joins))))
    return wire.encode(Record(wire.encode(value), ()))


@pytest.fixture(scope="module")
def records() -> dict[int, bytes]:
    """The records of rounds 1 to 3. In round 2, this peer has stated that it had made 40 steps."""
    first, second, third = make_chain(RUN, rounds=3)
    return {1: first.record, 2: make_record_stating(make_receipt(40).spent, ME, second), 3: third.record}


@in_real_time
async def test_restored_state_folder_is_checked_against_the_commit_records(
    tmp_path: Path, records: dict[int, bytes]
) -> None:
    """Both the account and the watermark come from an old copy, and only the records show the true number of steps."""
    reported: list[events.AnyEvent] = []
    training = PrivateTraining(make_rules(epsilon=9.0), tmp_path, reported.append)
    spending = training.link_settings(RUN.charter).spending
    assert await is_confirmed(spending, 4, update_steps=4)

    # The statement does not count against another peer.
    await training.recover_from_records(records.get, head=3, me=OTHER_PEER.peer_id)
    assert await is_confirmed(spending, 5, update_steps=1)

    await training.recover_from_records(records.get, head=3, me=ME.peer_id)
    spending.begin()
    assert not await is_confirmed(spending, 6, update_steps=1)
    notes = [event.text for event in reported if isinstance(event, events.Note)]
    assert any("at least 41 were made" in note for note in notes)

    restarted = Spending(tmp_path, print)
    assert await is_confirmed(restarted, 41, update_steps=0)


def test_newest_spending_is_found_up_to_the_head_despite_damaged_records(records: dict[int, bytes]) -> None:
    with_damage = records | {1: b"damaged", 3: b"damaged"}

    assert newest_spending(records.get, head=1, peer=ME.peer_id) is None
    assert newest_spending(records.get, head=3, peer=ME.peer_id) == make_receipt(40).spent
    assert newest_spending(with_damage.get, head=3, peer=ME.peer_id) == make_receipt(40).spent


def test_update_of_a_restored_peer_that_has_not_noticed_yet_hides_no_lost_privacy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The backup had 10 steps, and the lost folder got to 100.
    steps_by_round = {12: 20, 10: 100, 9: 90, 1: 10}
    statements = [(number, make_receipt(steps).spent) for number, steps in steps_by_round.items()]
    monkeypatch.setattr("swarm.node.training.spending._stated_spendings", lambda *_: statements)

    lost = find_lost_privacy({}.get, head=12, peer=ME.peer_id, last_sending_round=11, round_steps=10)

    assert (lost.steps, lost.unrecorded_steps) == (100, 20)


@in_real_time
async def test_training_during_a_partition_adds_to_the_steps_of_its_round(tmp_path: Path) -> None:
    spending = Spending(tmp_path, print)
    spending.begin()
    assert await is_confirmed(spending, 3, update_steps=3)

    # The trainer has kept training from the same base, so these six steps include the first three.
    assert await is_confirmed(spending, 6, update_steps=6)

    # From a new base, three more steps make nine.
    spending.begin()
    assert not await is_confirmed(spending, 7, update_steps=3)


async def hand_over_update(link: TrainerLink, receipt: Receipt | None) -> Update:
    """Send an update of three steps whose elements are all 2, and return what the node makes of it."""
    pending_update = link.node.begin(HEAD)
    link.shared.update_F[:] = 2.0
    link.trainer.send(UpdateMade(round=1, tokens=999, loss=0.5, steps=3, tokens_per_s=77.0, receipt=receipt))
    return await pending_update


@in_real_time
async def test_an_update_without_a_good_receipt_reaches_nobody(tmp_path: Path) -> None:
    """The update is set to zero, so that it cannot leave later as part of the residual either."""
    receipts = [make_receipt(10), None, make_receipt(9), make_receipt(16)]
    are_good = [True, False, False, True]

    async with open_trainer_link(PrivacySettings(Spending(tmp_path, print), TOKENS_PER_STEP)) as link:
        for receipt, is_good in zip(receipts, are_good, strict=True):
            update = await hand_over_update(link, receipt)

            assert update.receipt == (receipt if is_good else None)
            assert np.abs(update.update_N).max() == (2.0 if is_good else 0.0)
            assert update.tokens == 3 * TOKENS_PER_STEP
            assert update.tokens_per_s == 0.0
            report = await link.reports.get()
            assert isinstance(report, UpdateMade)
            assert report.loss is None

    assert link.reports.empty()


def test_privacy_spent_is_published_and_exhaustion_is_reported_once(tmp_path: Path) -> None:
    reported: list[events.AnyEvent] = []
    training = PrivateTraining(make_rules(epsilon=1.4), tmp_path, reported.append)
    # A trainer whose budget is exhausted makes no more steps.
    exhausted = make_receipt(13, update_steps=0)

    for round_number, receipt in enumerate([make_receipt(10), None, exhausted, exhausted], start=1):
        training.report_spending(UpdateMade(round=round_number, tokens=0, loss=None, steps=0, receipt=receipt))

    first_report, second_report, exhaustion = reported
    assert isinstance(first_report, events.PrivacySpent)
    assert first_report.epsilon == 1.0
    assert first_report.budget == 1.4
    assert first_report.steps == 10
    assert isinstance(second_report, events.PrivacySpent)
    assert isinstance(exhaustion, events.PrivacyBudgetSpent)
    assert exhaustion.round == 3
    assert exhaustion.epsilon == 1.3


def sign_join_stating(spent: Spent) -> wire.Sealed:
    """Return a peer's signed request to take part in a round, which states how much privacy it has spent."""
    join = make_join(RUN, initial_head(RUN), OTHER_PEER, ballot_led_by(OTHER_PEER))
    return wire.seal(OTHER_PEER, replace(join, privacy=spent))


def test_join_carries_the_privacy_spent() -> None:
    spent = replace(make_receipt(10).spent, epsilon=2.5)

    join, _ = read_join(sign_join_stating(spent), RUN)

    assert join.privacy == spent


@pytest.mark.parametrize("epsilon", [math.nan, -1.0])
def test_join_with_an_invalid_epsilon_is_refused(epsilon: float) -> None:
    signed_join = sign_join_stating(replace(make_receipt(10).spent, epsilon=epsilon))

    with pytest.raises(ProtocolError, match="privacy"):
        read_join(signed_join, RUN)
