"""Tests who may state a withdrawal of data, and that such a revocation shuts nobody out."""

import pytest
from msgspec.structs import replace

from swarm.charter import epochs
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules, apply_document
from swarm.charter.revocation import LEAVES, REVOCATION_DOMAIN, Revocation, SignedRevocation, revocation_bytes
from swarm.charter.withdrawal import MAX_LISTED, Withdrawal
from swarm.errors import CharterError
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS

RULES = Rules.genesis(replace(legacy_charter(3, members=3), needs="0.11"))
OF_M0 = Withdrawal(id="ab" * 32, member="m0", kind="dataset", first_round=5)


def signed_revocation(data: Withdrawal | None, *signers: int, rules: Rules = RULES) -> bytes:
    """Return a revocation by the key of m0, with these members' signatures."""
    revocation = Revocation(run_id=rules.run_id, key=MEMBER_KEYS[0].peer_id, reason=LEAVES, data=data)
    signatures = ()
    for signer in signers:
        signatures = with_signature(signatures, MEMBER_KEYS[signer], REVOCATION_DOMAIN, revocation_bytes(revocation))
    return epochs.encode(SignedRevocation(revocation=revocation, signatures=signatures))


def test_member_withdraws_data_alone_and_stays_a_member() -> None:
    rules = apply_document(RULES, signed_revocation(OF_M0, 0))

    assert [revocation.data for revocation in rules.revoked.withdrawals] == [OF_M0]
    assert rules.member_keys == RULES.member_keys


def test_withdrawal_applies_after_its_member_has_left() -> None:
    without_m0 = apply_document(RULES, signed_revocation(None, 0))

    assert apply_document(without_m0, signed_revocation(OF_M0, 0)).revoked.withdrawals


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (signed_revocation(OF_M0, 1, 2), "its owner m0 did not sign"),
        (signed_revocation(replace(OF_M0, member="m1"), 0), "its owner m1 did not sign"),
        (signed_revocation(replace(OF_M0, first_round=-1), 0), "begins in round -1"),
        (signed_revocation(replace(OF_M0, name="a\x1b[2J"), 0), "control characters"),
        (signed_revocation(replace(OF_M0, artefacts=("ab" * 32,) * (MAX_LISTED + 1)), 0), "lists more than"),
    ],
    ids=["signed by others", "data of another member", "round", "name", "length"],
)
def test_invalid_withdrawal_is_refused(document: bytes, message: str) -> None:
    with pytest.raises(CharterError, match=message):
        apply_document(RULES, document)


def test_run_with_older_peers_carries_no_withdrawal() -> None:
    rules = Rules.genesis(replace(RULES.charter, needs="0.10"))

    with pytest.raises(CharterError, match="older releases"):
        apply_document(rules, signed_revocation(OF_M0, 0, rules=rules))
