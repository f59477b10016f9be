"""Verification of signatures on documents, and which spellings of a signature each kind of document accepts.

Every signature is made for a *domain*, the kind of document, so that it cannot be reused for another kind.
"""

import msgspec
import pytest

from swarm.chain.run import Run
from swarm.charter.amendment import SignedAmendment
from swarm.charter.cosigning import Signature, signers, with_signature
from swarm.charter.epochs import amendment_signers, decode
from swarm.charter.passport import has_valid_signature, issue
from swarm.charter.restart import Restart, SignedRestart, verify_restart
from swarm.charter.signing import SignedCharter, run_id, verify_charter
from tests.governing import make_amendment
from tests.unit.charter import samples
from tests.unit.charter.restarts import signed_restart
from tests.unit.charter.samples import ADA, BO

CHARTER = samples.charter()
BOTH_KEYS = {ADA.peer_id, BO.peer_id}
DOMAIN = "poem"
MESSAGE = b"a rose"


def test_signature_verifies_only_for_its_key_domain_and_message() -> None:
    signatures = with_signature((), ADA, DOMAIN, MESSAGE)
    claimed_by_bo = [Signature(key=BO.peer_id, signature=signatures[0].signature)]

    assert signers(signatures, BOTH_KEYS, DOMAIN, MESSAGE) == {ADA.peer_id}
    assert not signers(signatures, {BO.peer_id}, DOMAIN, MESSAGE)
    assert not signers(signatures, BOTH_KEYS, "prose", MESSAGE)
    assert not signers(signatures, BOTH_KEYS, DOMAIN, b"a nose")
    assert not signers(claimed_by_bo, BOTH_KEYS, DOMAIN, MESSAGE)


@pytest.mark.parametrize("digits", ["", "no digits", "0", "00" * 63, "00" * 65, "é" * 128, "\x00" * 128])
def test_malformed_signature_is_ignored_without_an_error(digits: str) -> None:
    assert not signers([Signature(key=ADA.peer_id, signature=digits)], {ADA.peer_id}, DOMAIN, MESSAGE)


def test_signing_again_replaces_the_signature_and_keeps_only_the_listed_keys_in_their_order() -> None:
    signatures = with_signature((), ADA, DOMAIN, b"an older message")
    signatures = with_signature(signatures, BO, DOMAIN, MESSAGE)

    both_listed = with_signature(signatures, ADA, DOMAIN, MESSAGE, (BO.peer_id, ADA.peer_id))
    ada_listed = with_signature(signatures, ADA, DOMAIN, MESSAGE, (ADA.peer_id,))

    assert [signature.key for signature in both_listed] == [BO.peer_id, ADA.peer_id]
    assert signers(both_listed, BOTH_KEYS, DOMAIN, MESSAGE) == BOTH_KEYS
    assert [signature.key for signature in ada_listed] == [ADA.peer_id]


# The first release accepted other spellings in some documents but not in others, and all releases must agree.


def respell(signatures: tuple[Signature, ...]) -> tuple[Signature, ...]:
    """Write signatures in capitals and with a trailing space, as a person or a mail program may."""
    return tuple(msgspec.structs.replace(entry, signature=f"{entry.signature.upper()} ") for entry in signatures)


def test_charter_accepts_respelled_signatures() -> None:
    signatures = samples.signed_charter(CHARTER, *samples.FOUNDERS[:2]).signatures

    assert verify_charter(SignedCharter(charter=CHARTER, signatures=respell(signatures))) == CHARTER


def test_restart_accepts_respelled_signatures() -> None:
    restart = Restart(run_id=run_id(CHARTER), term=1, round=0, record="", peers=(samples.PEERS[0].peer_id,))
    signatures = signed_restart(restart).signatures

    assert verify_restart(SignedRestart(restart=restart, signatures=respell(signatures)), CHARTER) == restart


def test_passport_accepts_only_one_spelling() -> None:
    passport = issue(ADA, CHARTER, samples.PEERS[0].peer_id, "FR", samples.EXPIRES_S, samples.NOW_S)

    assert has_valid_signature(passport)
    for spelling in (passport.signature.upper(), f"{passport.signature} "):
        assert not has_valid_signature(msgspec.structs.replace(passport, signature=spelling))


def test_amendment_accepts_only_one_spelling() -> None:
    rules = Run(CHARTER).rules
    amendment = decode(make_amendment(rules, (ADA, BO), reason="as agreed"))
    assert isinstance(amendment, SignedAmendment)

    respelled = msgspec.structs.replace(amendment, signatures=respell(amendment.signatures))

    assert amendment_signers(amendment, rules.member_keys) == BOTH_KEYS
    assert not amendment_signers(respelled, rules.member_keys)
