"""What the data-policy gate's permits cover, which decisions it records, and when it trusts an earlier measurement.

A permit with a `region` may not even pass through relays outside that region. `min_contributors` is the number of
members whose updates a sum needs before it may go abroad. An update's size is its root mean square (RMS), which must
stay within the *norm bound*, and which can be measured ahead of the check.
"""

from collections.abc import Callable

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import Decision, Denied, Kind, Permit
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.vector.grid import Grid, Vector

NEIGHBOUR = PeerId("neighbour")
STRANGER = PeerId("stranger")
ELEMENTS = 100
GRID = Grid(ELEMENTS, 30)
MAX_RMS = 1.0
SERVICE = "https://metrics.example"
OPEN_POLICY = ActivePolicy("digest", Restrictions(), figures_to=frozenset({SERVICE}))


def make_gate(
    *,
    min_contributors: int = 1,
    policy: ActivePolicy = OPEN_POLICY,
    on_decision: Callable[[Decision], None] | None = None,
) -> Gate:
    label = policy.restrictions.label
    return Gate(region="eu", label=label, min_contributors=min_contributors, policy=policy, on_decision=on_decision)


def update_with_rms(rms: float) -> Vector:
    return np.full(ELEMENTS, rms, dtype=np.float32)


def check_local_update(gate: Gate, update_N: Vector) -> Permit | Denied:
    """Ask whether an update may go to a neighbour in the gate's own region."""
    return gate.check_update(
        round_number=3, update_N=update_N, grid=GRID, max_rms=MAX_RMS, recipients={NEIGHBOUR: "eu"}, regions={"eu"}
    )


def denial_code(verdict: Permit | Denied | None) -> Reason | None:
    return verdict.code if isinstance(verdict, Denied) else None


@pytest.mark.parametrize(("min_contributors", "confined_to"), [(1, ""), (2, "eu"), (3, "eu")])
def test_update_that_may_not_cross_a_border_also_avoids_relays_abroad(min_contributors: int, confined_to: str) -> None:
    permit = check_local_update(make_gate(min_contributors=min_contributors), update_with_rms(0.5))

    assert isinstance(permit, Permit)
    assert permit.region == confined_to


@pytest.mark.parametrize(("members", "confined_to"), [(0, ""), (2, "eu"), (3, "")])
def test_aggregate_of_too_few_members_avoids_relays_abroad(members: int, confined_to: str) -> None:
    permit = make_gate(min_contributors=3).check_aggregate(members=members, recipient=NEIGHBOUR, recipient_region="eu")

    assert isinstance(permit, Permit)
    assert permit.region == confined_to


def test_update_exactly_at_the_norm_bound_may_leave() -> None:
    assert isinstance(check_local_update(make_gate(), update_with_rms(MAX_RMS)), Permit)


def test_update_whose_squares_overflow_is_denied_for_its_norm_and_not_as_out_of_range() -> None:
    assert denial_code(check_local_update(make_gate(), update_with_rms(1e25))) is Reason.NORM_BOUND


def test_check_uses_the_measurement_of_its_update() -> None:
    gate = make_gate()
    update_N = update_with_rms(0.5)
    run_virtual(gate.measure_update(update_N, GRID, rms=2 * MAX_RMS))

    assert denial_code(check_local_update(gate, update_N)) is Reason.NORM_BOUND


def test_measurement_of_a_small_update_does_not_release_another_update() -> None:
    gate = make_gate()
    run_virtual(gate.measure_update(update_with_rms(0.5), GRID, rms=0.5))

    assert denial_code(check_local_update(gate, update_with_rms(2 * MAX_RMS))) is Reason.NORM_BOUND


def test_measurement_is_not_reused_when_the_same_memory_holds_the_next_update() -> None:
    gate = make_gate()
    update_N = update_with_rms(0.5)
    run_virtual(gate.measure_update(update_N, GRID, rms=0.5))
    assert isinstance(check_local_update(gate, update_N), Permit)

    update_N[:] = 2 * MAX_RMS

    assert denial_code(check_local_update(gate, update_N)) is Reason.NORM_BOUND


@pytest.mark.parametrize(("rms", "recorded"), [(0.5, []), (2 * MAX_RMS, [Reason.NORM_BOUND])])
def test_precheck_records_only_denials(rms: float, recorded: list[Reason]) -> None:
    decisions: list[Decision] = []
    gate = make_gate(on_decision=decisions.append)

    gate.precheck_update(round_number=3, update_N=update_with_rms(rms), grid=GRID, max_rms=MAX_RMS, receipt=None)

    assert [decision.code for decision in decisions] == recorded


def test_update_that_the_round_withholds_is_recorded_as_denied() -> None:
    decisions: list[Decision] = []

    make_gate(on_decision=decisions.append).withhold(Reason.NORM_BOUND, "too long", round_number=3)

    assert [decision.line for decision in decisions] == ["denied/update/3/norm_bound/digest/-"]


def test_new_policy_applies_to_the_next_update() -> None:
    gate = make_gate()

    gate.set_policy(ActivePolicy("stricter", Restrictions(uses=frozenset({Use.EVALUATION}))))

    assert denial_code(check_local_update(gate, update_with_rms(0.5))) is Reason.PURPOSE_MISMATCH


@pytest.mark.parametrize(
    ("admission", "is_admitted", "denial"),
    [("member", False, Reason.NOT_ADMITTED), ("member", True, None), ("open", False, None)],
)
def test_observer_needs_a_passport_only_in_a_members_run(
    admission: str, is_admitted: bool, denial: Reason | None
) -> None:
    verdict = make_gate().check_observation(recipient=STRANGER, is_admitted=is_admitted, admission=admission)

    assert denial_code(verdict) is denial


def test_corpus_that_the_charter_does_not_name_may_not_leave() -> None:
    verdict = make_gate().check_corpus(corpus="own", shared={"open"}, recipient=NEIGHBOUR)

    assert denial_code(verdict) is Reason.NOT_SHARED


@pytest.mark.parametrize(("is_text", "kind"), [(True, Kind.CORPUS), (False, Kind.MODEL_FILES)])
def test_permit_for_shared_files_covers_only_their_kind_and_recipient(is_text: bool, kind: Kind) -> None:
    permit = make_gate().check_corpus(corpus="open", shared={"open"}, recipient=NEIGHBOUR, is_text=is_text)

    assert isinstance(permit, Permit)
    assert permit.kinds == {kind}
    assert permit.peers == {NEIGHBOUR}


def test_figures_go_only_to_a_service_that_the_policy_names_and_both_decisions_are_recorded() -> None:
    decisions: list[Decision] = []
    gate = make_gate(on_decision=decisions.append)

    assert isinstance(gate.check_figures(address=SERVICE), Permit)
    assert denial_code(gate.check_figures(address="https://other.example")) is Reason.SERVICE_NOT_NAMED
    assert [decision.line for decision in decisions] == [
        "permit/figures/0/allowed/digest/-",
        "denied/figures/0/service_not_named/digest/-",
    ]


@pytest.mark.parametrize(
    ("restrictions", "may_export"),
    [
        (Restrictions(label=Label.OPEN), True),
        (Restrictions(label=Label.SOVEREIGN), False),
        (Restrictions(label=Label.OPEN, privacy=frozenset({Privacy.SECAGG})), False),
    ],
)
def test_metrics_service_gets_the_loss_only_on_open_data_that_needs_no_protection(
    restrictions: Restrictions, may_export: bool
) -> None:
    assert make_gate(policy=ActivePolicy("digest", restrictions)).may_export_loss == may_export
