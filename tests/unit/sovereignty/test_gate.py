"""The rules of the data-policy gate, which answers each wish to send something with a `Permit` or with `Denied`.

The gates here are in the region "eu". Their data has a *label*, from open to private, and the charter's
`min_contributors` is the number of members whose updates an *aggregate* (a sum) needs before it may go abroad. A
*quality verdict* is a peer's vote on a proposed model, which it scores on its held-out data.
"""

import copy
import warnings
from dataclasses import FrozenInstanceError, replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.identity.peer_id import PeerId
from swarm.sandbox.levels import CONFINED
from swarm.sovereignty.gate import ActivePolicy, BorderRules, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import PROTOCOL_KINDS, Decision, Denied, Kind, Permit, read_decision
from swarm.sovereignty.privacy import Budget
from swarm.sovereignty.uses import Privacy, Use
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid
from swarm.vector.passes import largest_rms

NEIGHBOUR = PeerId("near")
FOREIGNER = PeerId("far")
MAX_RMS = 10.0
GRID = Grid(elements=100, chunk_elements=30)
SMALL_UPDATE_N = np.linspace(-1, 1, GRID.elements, dtype=np.float32)


def make_gate(label: Label = Label.OPEN, *, min_contributors: int = 1, **options) -> Gate:
    return Gate(region="eu", label=label, min_contributors=min_contributors, **options)


def check_update(
    gate: Gate,
    update_N: np.ndarray = SMALL_UPDATE_N,
    *,
    goes_abroad: bool = False,
    round_regions: tuple[str, ...] = ("eu",),
) -> Permit | Denied:
    """Ask whether an update may go to `NEIGHBOUR`, and with `goes_abroad` also to `FOREIGNER`."""
    recipients = {NEIGHBOUR: "eu"}
    if goes_abroad:
        recipients[FOREIGNER] = "asia"
    regions = set(round_regions) | set(recipients.values())
    return gate.check_update(
        round_number=3, update_N=update_N, grid=GRID, max_rms=MAX_RMS, recipients=recipients, regions=regions
    )


def outcome(answer: Permit | Denied) -> str:
    return answer.code if isinstance(answer, Denied) else "permit"


def covered_kinds(permit: Permit, recipient: PeerId) -> set[Kind]:
    """Return the kinds of message that a permit lets go to this recipient."""
    return {kind for kind in Kind if permit.covers(kind, recipient)}


@pytest.mark.parametrize("goes_abroad", [False, True])
@pytest.mark.parametrize("min_contributors", [1, 3])
@pytest.mark.parametrize("label", list(Label))
def test_single_update_is_permitted_according_to_label_and_region(
    label: Label, min_contributors: int, goes_abroad: bool
) -> None:
    answer = check_update(make_gate(label, min_contributors=min_contributors), goes_abroad=goes_abroad)

    if label is Label.PRIVATE:
        assert outcome(answer) == "private_data"
    elif goes_abroad and min_contributors > 1:
        assert outcome(answer) == "single_update_would_cross"
    elif goes_abroad and label is not Label.OPEN:
        assert outcome(answer) == "label_forbids_crossing"
    else:
        assert isinstance(answer, Permit)
        assert covered_kinds(answer, NEIGHBOUR) == {Kind.UPDATE}
        assert answer.covers(Kind.UPDATE, FOREIGNER) == goes_abroad


@given(
    index=st.integers(0, GRID.elements - 1),
    bad_value=st.sampled_from((np.nan, np.inf, -np.inf, np.float32(2.0**101), -np.float32(3e38))),
)
def test_update_with_out_of_range_values_is_denied(index: int, bad_value: float) -> None:
    update_N = SMALL_UPDATE_N.copy()
    update_N[index] = bad_value

    assert outcome(check_update(make_gate(), update_N)) == "out_of_range"


def test_infinities_of_both_signs_do_not_cancel() -> None:
    update_N = SMALL_UPDATE_N.copy()
    update_N[3:5] = [np.inf, -np.inf]

    assert outcome(check_update(make_gate(), update_N)) == "out_of_range"


@pytest.mark.parametrize("label", list(Label))
@pytest.mark.parametrize("min_contributors", [1, 3])
def test_label_applies_to_all_regions_if_a_sum_may_hold_a_single_update(label: Label, min_contributors: int) -> None:
    """All recipients of the update are in its own region, but the sum that goes abroad may hold no other update."""
    answer = check_update(make_gate(label, min_contributors=min_contributors), round_regions=("eu", "asia"))

    if label is Label.PRIVATE:
        assert outcome(answer) == "private_data"
    elif label is not Label.OPEN and min_contributors == 1:
        assert outcome(answer) == "label_forbids_crossing"
    else:
        assert isinstance(answer, Permit)
        assert not answer.covers(Kind.UPDATE, FOREIGNER)


@given(value=st.floats(0, 50), chunk=st.integers(0, GRID.chunks - 1))
def test_norm_bound_applies_to_each_chunk_and_permitted_updates_can_be_encoded(value: float, chunk: int) -> None:
    """Chunks of zeros do not make up for one with large values."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        update_N = np.zeros(GRID.elements, np.float32)
        update_N[GRID.bounds(chunk)] = np.float32(value)

        answer = check_update(make_gate(), update_N)

        assert outcome(answer) == ("permit" if np.float32(value) <= MAX_RMS else "norm_bound")
        assert make_codec("int8", 32).encode(update_N)


def test_largest_rms_is_the_maximum_over_chunks() -> None:
    pairs = Grid(elements=5, chunk_elements=2)

    assert largest_rms(np.array([3, 4, 1, 1, 5], np.float32), pairs) == 5.0
    assert largest_rms(np.zeros(5, np.float32), pairs) == 0.0
    for bad_value in (np.nan, np.inf):
        is_within_any_bound = largest_rms(np.array([1, 1, bad_value, 1, 9], np.float32), pairs) <= 1e30
        assert not is_within_any_bound


@pytest.mark.parametrize("label", list(Label))
@pytest.mark.parametrize(
    ("members", "region", "min_contributors", "expected"),
    [
        (1, "eu", 3, "permit"),
        (2, "asia", 3, "aggregate_too_small"),
        (3, "asia", 3, "permit"),
        (1, "asia", 1, "permit"),
        (1, "", 2, "aggregate_too_small"),  # an unknown region counts as abroad
        (0, "asia", 3, "permit"),  # a sum of no updates is zeros, and withholding it would stop the round
    ],
)
def test_aggregate_is_permitted_according_to_member_count_and_region(
    label: Label, members: int, region: str, min_contributors: int, expected: str
) -> None:
    gate = make_gate(label, min_contributors=min_contributors)

    answer = gate.check_aggregate(members=members, recipient=FOREIGNER, recipient_region=region)

    assert outcome(answer) == expected
    if isinstance(answer, Permit):
        assert answer.covers(Kind.RESULT, FOREIGNER)
        assert not answer.covers(Kind.RESULT, NEIGHBOUR)
        assert not answer.covers(Kind.UPDATE, FOREIGNER)


@pytest.mark.parametrize("label", list(Label))
def test_protocol_permit_covers_only_protocol_frames_to_anyone(label: Label) -> None:
    kinds = covered_kinds(make_gate(label).protocol_permit, FOREIGNER)

    assert kinds == PROTOCOL_KINDS
    assert kinds.isdisjoint({Kind.UPDATE, Kind.RESULT, Kind.VERDICT})


@pytest.mark.parametrize("guessed_token", [None, object(), "token"], ids=["None", "object", "text"])
def test_a_permit_is_made_by_the_gate_alone(guessed_token: object) -> None:
    with pytest.raises(TypeError, match="nowhere else"):
        Permit(guessed_token, "mine", frozenset(Kind), None)


def test_a_permit_cannot_be_widened() -> None:
    permit = make_gate().protocol_permit

    for field, value in {"kinds": frozenset(Kind), "peers": None, "id": "mine"}.items():
        with pytest.raises(FrozenInstanceError):
            setattr(permit, field, value)
    with pytest.raises((TypeError, ValueError)):
        replace(permit, kinds=frozenset(Kind))
    assert copy.copy(permit).kinds == permit.kinds


def test_denial_has_a_readable_reason() -> None:
    answer = check_update(make_gate(Label.SOVEREIGN), goes_abroad=True)

    assert isinstance(answer, Denied)
    assert "sovereign" in answer.reason
    assert "eu" in answer.reason


def test_update_is_denied_if_the_current_charter_does_not_accept_its_licence() -> None:
    gate = make_gate(policy=ActivePolicy("ab", Restrictions(licences=frozenset({"CC-BY-NC-4.0"}))))
    assert outcome(check_update(gate)) == "permit"

    # An amendment names another licence.
    gate.follow_charter(lambda: BorderRules(1, licences=("CC0-1.0",)))
    denied = check_update(gate)
    assert isinstance(denied, Denied)
    assert denied.code == "licence_not_accepted"
    assert "CC-BY-NC-4.0" in denied.reason
    assert "CC0-1.0" in denied.reason

    # A second amendment adds the data's licence.
    gate.follow_charter(lambda: BorderRules(1, licences=("CC0-1.0", "CC-BY-NC-4.0")))
    assert outcome(check_update(gate)) == "permit"


@pytest.mark.parametrize("label", list(Label))
def test_quality_verdict_includes_the_loss_change_only_for_open_held_out_data(label: Label) -> None:
    decisions: list[Decision] = []
    held_out = Restrictions(label=label)
    gate = make_gate(Label.PRIVATE, min_contributors=3, held_out=held_out, on_decision=decisions.append)

    answer = gate.check_verdict(round_number=4)

    assert isinstance(answer, Permit)
    assert covered_kinds(answer, FOREIGNER) == {Kind.VERDICT}
    assert not gate.protocol_permit.covers(Kind.VERDICT, FOREIGNER), "each verdict needs a decision of its own"
    assert gate.may_report_loss_change == (label is Label.OPEN)
    (decision,) = decisions
    assert (decision.verdict, decision.subject, decision.round) == ("permit", "verdict", 4)
    assert decision.code == ("allowed" if label is Label.OPEN else "verdict_only")
    assert read_decision(decision.line) is not None


@pytest.mark.parametrize(
    ("held_out", "code"),
    [
        (Restrictions(label=Label.PRIVATE, votes=False), "private_data"),
        (Restrictions(privacy=frozenset({Privacy.DP})), "privacy_missing"),
        (Restrictions(privacy=frozenset({Privacy.SECAGG})), "privacy_missing"),
        (Restrictions(uses=frozenset({Use.SHARED_BASE})), "purpose_mismatch"),
    ],
)
def test_quality_verdict_is_denied_for_private_protected_or_unsuitable_data(held_out: Restrictions, code: str) -> None:
    decisions: list[Decision] = []
    gate = make_gate(held_out=held_out, on_decision=decisions.append)

    assert outcome(gate.check_verdict(round_number=2)) == code

    (decision,) = decisions
    assert (decision.verdict, decision.subject, decision.code) == ("denied", "verdict", code)


def test_a_trainer_less_isolated_than_held_out_data_demands_gives_no_verdict() -> None:
    gate = make_gate(held_out=Restrictions(isolation=CONFINED))
    assert outcome(gate.check_verdict(round_number=1)) == "isolation_too_low"

    gate.set_isolation(CONFINED)

    assert outcome(gate.check_verdict(round_number=1)) == "permit"


@pytest.mark.parametrize("label", list(Label))
def test_training_data_restricts_the_verdict_if_nothing_is_held_out(label: Label) -> None:
    gate = make_gate(label)

    assert gate.may_report_loss_change == (label is Label.OPEN)
    assert outcome(gate.check_verdict(round_number=1)) == ("private_data" if label is Label.PRIVATE else "permit")


def test_training_under_differential_privacy_gives_no_verdict_if_nothing_is_held_out() -> None:
    gate = make_gate(budget=Budget(unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0))

    assert not gate.may_report_loss_change
    assert outcome(gate.check_verdict(round_number=1)) == "privacy_missing"
