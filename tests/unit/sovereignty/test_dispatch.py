"""Whether a data policy lets work on its data begin (`check_dispatch`), and lets the resulting updates leave (`Gate`).

`Restrictions` sum up a policy: a confidentiality label, the countries where the data may be used, its permitted uses,
its licences, and the *protections* that it demands, such as secure aggregation or differential privacy.
"""

import msgspec
import numpy as np
import pytest

from swarm.charter.manifest import Charter, Data, Quorum, SecureSum, Training
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch, protections_of
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.permit import Decision, Denied, basis_of, read_decision
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.vector.grid import Grid
from tests.legacy_charters import legacy_charter
from tests.paths import ROOT

PLAIN_RUN = legacy_charter(3)
GRADIENT_RUN = msgspec.structs.replace(PLAIN_RUN, training=Training(mode="gradient"))
RUN_WITHOUT_MAJORITY = msgspec.structs.replace(PLAIN_RUN, quorum=Quorum(kind="available"))
SECURE_RUN = msgspec.structs.replace(PLAIN_RUN, aggregation=SecureSum())
CC0_OR_GPL_RUN = msgspec.structs.replace(PLAIN_RUN, data=Data(licences=("CC0-1.0", "GPL-2.0")))
POLICY_DIGEST = "ab" * 32

UNRESTRICTED = Restrictions()
CONTROLLED = Restrictions(label=Label.CONTROLLED)
EVALUATION_ONLY = Restrictions(uses=frozenset({Use.EVALUATION}))
GERMANY_ONLY = Restrictions(label=Label.SOVEREIGN, residency=frozenset({"DE"}))
FRANCE_ONLY = Restrictions(residency=frozenset({"FR"}))
NEEDS_SECURE_SUM = Restrictions(label=Label.PRIVATE, residency=frozenset({"DE"}), privacy=frozenset({Privacy.SECAGG}))


def licensed_under(*licences: str) -> Restrictions:
    return Restrictions(licences=frozenset(licences))


def train_in(country: str, charter: Charter = PLAIN_RUN) -> WorkRequest:
    return WorkRequest(Use.SHARED_BASE, country, charter)


def dispatch(restrictions: Restrictions, work: WorkRequest) -> str:
    """Return "allowed", or the code of the refusal, after checking that it names its policy and gives a reason."""
    denied = check_dispatch(ActivePolicy(POLICY_DIGEST, restrictions), work)
    if denied is None:
        return "allowed"
    assert denied.policy == POLICY_DIGEST
    assert denied.reason
    assert "\n" not in denied.reason
    return denied.code


@pytest.mark.parametrize(
    ("restrictions", "work", "code"),
    [
        # The work must be one of the data's uses.
        (UNRESTRICTED, train_in("US"), "allowed"),
        (EVALUATION_ONLY, WorkRequest(Use.EVALUATION, "US"), "allowed"),
        (EVALUATION_ONLY, train_in("US"), "purpose_mismatch"),
        (Restrictions(uses=frozenset()), WorkRequest(Use.SOVEREIGN_BUILD, "US"), "purpose_mismatch"),
        # It must take place where all the data may be used.
        (GERMANY_ONLY, train_in("DE"), "allowed"),
        (GERMANY_ONLY, train_in("FR"), "outside_residency"),
        (GERMANY_ONLY, WorkRequest(Use.SOVEREIGN_BUILD, "FR"), "outside_residency"),
        (GERMANY_ONLY.join(FRANCE_ONLY), WorkRequest(Use.EVALUATION, "DE"), "outside_residency"),
        # A run that lists licences must list every one that the data mentions.
        (licensed_under("CC0-1.0"), train_in("US"), "allowed"),
        (licensed_under("CC0-1.0"), train_in("US", CC0_OR_GPL_RUN), "allowed"),
        (licensed_under("CC0-1.0 AND GPL-2.0"), train_in("US", CC0_OR_GPL_RUN), "allowed"),
        (licensed_under("CC0-1.0", "CC-BY-NC-4.0"), train_in("US", CC0_OR_GPL_RUN), "licence_not_accepted"),
        (licensed_under("CC0-1.0 AND CC-BY-NC-4.0"), train_in("US", CC0_OR_GPL_RUN), "licence_not_accepted"),
        (licensed_under("CC0-1.0 OR CC-BY-NC-4.0"), train_in("US", CC0_OR_GPL_RUN), "licence_not_accepted"),
        (UNRESTRICTED, train_in("US", CC0_OR_GPL_RUN), "licence_not_accepted"),
        (licensed_under("CC-BY-NC-4.0"), WorkRequest(Use.SOVEREIGN_BUILD, "US"), "allowed"),
        # Some kinds of run take only open data.
        (UNRESTRICTED, train_in("US", GRADIENT_RUN), "allowed"),
        (CONTROLLED, train_in("US", GRADIENT_RUN), "needs_open_data"),
        (CONTROLLED, train_in("US", RUN_WITHOUT_MAJORITY), "needs_open_data"),
        # A run must offer the protections that the data demands. A local build sends nothing, and needs none.
        (NEEDS_SECURE_SUM, WorkRequest(Use.SHARED_BASE, "DE", PLAIN_RUN, protections_of(PLAIN_RUN)), "privacy_missing"),
        (NEEDS_SECURE_SUM, WorkRequest(Use.SHARED_BASE, "DE", SECURE_RUN, protections_of(SECURE_RUN)), "allowed"),
        (NEEDS_SECURE_SUM, WorkRequest(Use.SOVEREIGN_BUILD, "DE"), "allowed"),
    ],
)
def test_a_request_is_allowed_or_refused_for_the_first_rule_it_breaks(
    restrictions: Restrictions, work: WorkRequest, code: str
) -> None:
    assert dispatch(restrictions, work) == code


@pytest.mark.parametrize("charter", [PLAIN_RUN, SECURE_RUN], ids=["plain", "secure"])
def test_policy_that_requires_an_enclave_is_always_refused(charter: Charter) -> None:
    work = WorkRequest(Use.SHARED_BASE, "DE", charter, protections_of(charter) | {Privacy.DP})

    assert dispatch(Restrictions(privacy=frozenset({Privacy.ENCLAVE})), work) == "privacy_missing"


def make_gate(restrictions: Restrictions, decisions: list[Decision]) -> Gate:
    """Return a gate in the region "eu" that appends its decisions to a list."""
    policy = ActivePolicy(POLICY_DIGEST, restrictions)
    return Gate(region="eu", label=restrictions.label, min_contributors=3, policy=policy, on_decision=decisions.append)


def check_local_update(gate: Gate) -> Reason:
    """Ask whether a small update may go to a peer in the same region, in round 1."""
    verdict = gate.check_update(
        round_number=1,
        update_N=np.full(4, 0.1, np.float32),
        grid=Grid(4, 4),
        max_rms=1.0,
        recipients={PeerId("p0"): "eu"},
        regions={"eu"},
        basis=basis_of(bytes(32), 0, 1),
    )
    return verdict.code if isinstance(verdict, Denied) else Reason.ALLOWED


@pytest.mark.parametrize(
    ("demanded", "active", "code"),
    [
        ([], [], Reason.PRIVATE_DATA),
        ([], [Privacy.SECAGG], Reason.PRIVATE_DATA),
        ([Privacy.SECAGG], [], Reason.PRIVACY_MISSING),
        ([Privacy.SECAGG], [Privacy.DP], Reason.PRIVACY_MISSING),
        ([Privacy.SECAGG, Privacy.DP], [Privacy.SECAGG], Reason.PRIVACY_MISSING),
        ([Privacy.SECAGG], [Privacy.SECAGG], Reason.ALLOWED),
        ([Privacy.SECAGG, Privacy.DP], [Privacy.SECAGG, Privacy.DP], Reason.ALLOWED),
    ],
)
def test_private_data_leaves_only_under_an_active_protection_that_its_policy_names(
    demanded: list[Privacy], active: list[Privacy], code: Reason
) -> None:
    decisions: list[Decision] = []
    gate = make_gate(Restrictions(label=Label.PRIVATE, privacy=frozenset(demanded)), decisions)
    for protection in active:
        gate.protect(protection)

    assert check_local_update(gate) == code

    # The decision's line for the ledger keeps everything but the sentence for people.
    (decision,) = decisions
    assert (decision.code, decision.policy, decision.round) == (code, POLICY_DIGEST, 1)
    without_sentence = Decision(decision.verdict, decision.subject, 1, code, POLICY_DIGEST, decision.basis)
    assert read_decision(decision.line) == without_sentence


def test_nothing_leaves_before_the_trainer_has_reported_the_isolation_that_is_demanded() -> None:
    gate = make_gate(Restrictions(isolation="namespaces"), decisions=[])

    for lower_level in ("none", "network namespace"):
        gate.set_isolation(lower_level)
        assert check_local_update(gate) == "isolation_too_low"

    gate.set_isolation("confined")
    assert check_local_update(gate) == Reason.ALLOWED


def test_denials_of_aggregates_are_recorded_once_a_round() -> None:
    decisions: list[Decision] = []
    gate = make_gate(UNRESTRICTED, decisions)

    for round_number in (4, 4, 5):
        verdict = gate.check_aggregate(
            members=1, recipient=PeerId("p9"), recipient_region="asia", round_number=round_number
        )
        assert isinstance(verdict, Denied), "a sum of one member's updates may not leave the region"

    assert [(decision.subject, decision.round) for decision in decisions] == [("aggregate", 4), ("aggregate", 5)]


@pytest.mark.parametrize(
    "line",
    ["protocol", "update/7", "policy/ab", "permit/update/x/allowed/-/-", "a/b/1/allowed/c/d", "permit/u/1/why/-/-"],
)
def test_other_lines_are_not_parsed_as_decisions(line: str) -> None:
    """A decision's line is verdict/subject/round/code/policy/basis."""
    assert read_decision(line) is None


def test_every_reason_code_is_documented() -> None:
    page = (ROOT / "docs/reference/events.md").read_text()

    assert [code for code in Reason if f"`{code}`" not in page] == []
