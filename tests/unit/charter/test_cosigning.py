"""Verification of signatures on documents, and which spellings of a signature each kind of document accepts."""

import msgspec
import pytest

from swarm.chain.run import Run
from swarm.charter.amendment import SignedAmendment
from swarm.charter.cosigning import Signature, signers, with_signature
from swarm.charter.epochs import amendment_signers, decode
from swarm.charter.passport import has_valid_signature, issue
from swarm.charter.restart import Restart, SignedRestart, sign_restart, verify_restart
from swarm.charter.signing import SignedCharter, run_id, verify_charter
from tests.governing import make_amendment
from tests.unit.charter import samples

CHARTER = samples.charter()
ADA = samples.ADA
BO = samples.BO


def test_signature_verifies_only_for_its_key_domain_and_message() -> None:
    signatures = with_signature((), ADA, "poem", b"a rose")
    keys = {ADA.peer_id, BO.peer_id}
    assert signers(signatures, keys, "poem", b"a rose") == {ADA.peer_id}
    assert not signers(signatures, {BO.peer_id}, "poem", b"a rose")
    assert not signers(signatures, keys, "prose", b"a rose")
    assert not signers(signatures, keys, "poem", b"a nose")
    theirs = [Signature(key=BO.peer_id, signature=signatures[0].signature)]
    assert not signers(theirs, keys, "poem", b"a rose")


@pytest.mark.parametrize("digits", ["", "no digits", "0", "00" * 63, "00" * 65, "é" * 128, "\x00" * 128])
def test_malformed_signature_is_ignored_without_an_error(digits: str) -> None:
    assert not signers([Signature(key=ADA.peer_id, signature=digits)], {ADA.peer_id}, "poem", b"a rose")


def test_signing_again_replaces_the_signature_and_keeps_the_key_order() -> None:
    both = with_signature(with_signature((), ADA, "poem", b"old"), BO, "poem", b"new")
    renewed = with_signature(both, ADA, "poem", b"new", (BO.peer_id, ADA.peer_id))
    assert [entry.key for entry in renewed] == [BO.peer_id, ADA.peer_id]
    assert signers(renewed, {ADA.peer_id, BO.peer_id}, "poem", b"new") == {ADA.peer_id, BO.peer_id}
    assert [entry.key for entry in with_signature(both, ADA, "poem", b"new", (ADA.peer_id,))] == [ADA.peer_id]


def respelled(signatures: tuple[Signature, ...]) -> tuple[Signature, ...]:
    """Spellings that a person or a mail program may produce."""
    return tuple(msgspec.structs.replace(entry, signature=f"{entry.signature.upper()} ") for entry in signatures)


def test_charters_and_restarts_take_the_spellings_that_the_first_release_took() -> None:
    signed = samples.signed_charter(CHARTER, *samples.FOUNDERS[:2])
    assert verify_charter(SignedCharter(charter=CHARTER, signatures=respelled(signed.signatures))) == CHARTER
    restart = Restart(run_id=run_id(CHARTER), term=1, round=0, record="", peers=(samples.PEERS[0].peer_id,))
    made = SignedRestart(restart=restart)
    for founder in samples.FOUNDERS[:2]:
        made = sign_restart(made, CHARTER, founder)
    assert verify_restart(SignedRestart(restart=restart, signatures=respelled(made.signatures)), CHARTER) == restart


def test_passports_and_amendments_take_one_spelling_as_in_the_first_release() -> None:
    signed = issue(ADA, CHARTER, samples.PEERS[0].peer_id, "FR", samples.EXPIRES_S, samples.NOW_S)
    assert has_valid_signature(signed)
    for other in (signed.signature.upper(), f"{signed.signature} "):
        assert not has_valid_signature(msgspec.structs.replace(signed, signature=other))
    rules = Run(CHARTER).rules
    document = decode(make_amendment(rules, (ADA, BO), reason="as agreed"))
    assert isinstance(document, SignedAmendment)
    assert amendment_signers(document, rules.member_keys) == {ADA.peer_id, BO.peer_id}
    other = msgspec.structs.replace(document, signatures=respelled(document.signatures))
    assert not amendment_signers(other, rules.member_keys)
