"""An amendment may raise a charter's `needs`, the oldest release that can take part, so as to adopt newer fields."""

from typing import Any

import pytest

from swarm.charter import epochs, proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter, Mean, RateDecay, SecureSum
from swarm.compat.charters import min_release, restart_ranks
from swarm.errors import CharterError
from swarm.governance.wording import effects
from tests.governing import change_charter, make_amendment
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS

SIGNERS = MEMBER_KEYS[:4]
OLD_UNTIMED = legacy_charter(4, members=4)
"""A charter as releases before 0.10 wrote it, whose rounds end after a number of steps."""
OF_0_10 = change_charter(OLD_UNTIMED, needs="0.10", aggregation=Mean(guarded=True, checked=True))
TIMED_OF_0_9 = change_charter(OLD_UNTIMED, needs="0.9", training={"round_seconds": 5.0, "waits": False})
VERIFIED: dict[str, Any] = {"reduce": {"verified": True}, "aggregation": Mean(guarded=True)}


def drafted_needs(charter: Charter, **tables: Any) -> str:
    """Return the `needs` of the amendment that the commands draft for these changes."""
    drafted = proposal.next_epoch(Rules.genesis(charter), change_charter(charter, **tables), "as agreed")
    return drafted.amendment.charter.needs


def amend(charter: Charter, **tables: Any) -> Charter:
    rules = Rules.genesis(charter)
    return epochs.apply_document(rules, make_amendment(rules, SIGNERS, **tables)).charter


def test_a_draft_raises_needs_only_if_it_uses_newer_fields() -> None:
    assert drafted_needs(OF_0_10, **VERIFIED) == "0.11"
    assert drafted_needs(OF_0_10, lr_decay=RateDecay(tokens=10**9)) == "0.10"
    assert drafted_needs(OLD_UNTIMED, lr_decay=RateDecay(tokens=10**9)) == ""


def test_a_draft_raises_needs_to_a_release_that_accepts_the_change() -> None:
    """Release 0.10 can read this field, but would refuse the amendment without asking for an upgrade."""
    assert drafted_needs(TIMED_OF_0_9, run={"final_rounds": 5, "scoring_seconds": 60}) == "0.11"


def test_signers_are_told_that_every_peer_must_upgrade() -> None:
    rules = Rules.genesis(OF_0_10)

    drafted = proposal.next_epoch(rules, change_charter(OF_0_10, **VERIFIED), "as agreed")

    assert "every peer and server must then run Tapestry 0.11" in effects(drafted, rules)[0]


def test_only_the_trainers_of_secure_sums_may_stop_waiting() -> None:
    secure = change_charter(OF_0_10, aggregation=SecureSum(block_elements=64))
    assert drafted_needs(secure, training={"waits": False}) == "0.11"

    overlapped = amend(secure, needs="0.11", training={"waits": False})

    assert not overlapped.training.waits
    for charter, waits in ((overlapped, True), (OF_0_10, False)):
        with pytest.raises(CharterError, match="only to false, and only with secure sums"):
            amend(charter, training={"waits": waits})


def test_a_run_of_0_10_adopts_faults_and_its_restarts_keep_their_terms() -> None:
    amended = amend(OF_0_10, needs="0.11", quorum={"faults": 1}, **VERIFIED)

    assert amended.quorum.faults == 1
    assert min_release(amended) == "0.11"
    assert restart_ranks(amended) == restart_ranks(OF_0_10)


@pytest.mark.parametrize(
    ("charter", "tables", "cause"),
    [
        pytest.param(OF_0_10, VERIFIED, 'add needs = "0.11"', id="newer fields without it"),
        pytest.param(OF_0_10, {"needs": "0.9"}, "can only raise", id="lowered"),
        pytest.param(OF_0_10, {"needs": ""}, "can only raise", id="removed"),
        pytest.param(OF_0_10, {"needs": "99.0"}, "upgrade this machine", id="a future release"),
        pytest.param(TIMED_OF_0_9, {"needs": "0.10"}, 'write needs = "0.11"', id="raised too little"),
        pytest.param(OLD_UNTIMED, {"needs": "0.11"}, "founded before 0.10 without timed rounds", id="an old run"),
        pytest.param(OF_0_10, {"aggregation": Mean(guarded=True)}, "only to replace it", id="no check at all"),
        pytest.param(OF_0_10, {"needs": "0.11", **VERIFIED, "aggregation": Mean()}, "aggregation.guarded", id="guards"),
        pytest.param(OLD_UNTIMED, {"aggregation": SecureSum(block_elements=512)}, "changes aggregation,", id="masks"),
    ],
)
def test_other_changes_are_refused(charter: Charter, tables: dict[str, Any], cause: str) -> None:
    with pytest.raises(CharterError, match=cause):
        amend(charter, **tables)
