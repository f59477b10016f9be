"""Founders' signatures: how many are enough, which ones count, and that a signed charter cannot be changed."""

import hashlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.charter.cosigning import Signature
from swarm.charter.manifest import Charter, Data
from swarm.charter.signing import (
    SignedCharter,
    canonical_bytes,
    check_not_expired,
    run_id,
    sign_charter,
    verify_charter,
)
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import verify
from tests.unit.charter.samples import EXPIRES_S, FOUNDERS, STRANGER, charter, signed_charter

CHARTER = charter()
"""Two of its three founders must sign it."""
SIGNED_BY_ONE = signed_charter(CHARTER, FOUNDERS[0])


def sign_unchecked(payload: Charter, signer: Identity, domain: str = "charter") -> Signature:
    """Sign with any key, and as any kind of document, without the checks of `sign_charter`."""
    return Signature(key=signer.peer_id, signature=signer.sign(domain, canonical_bytes(payload)).hex())


def assert_only_one_counts(signatures: tuple[Signature, ...]) -> None:
    with pytest.raises(CharterError, match="of 2 of its 3 founders and has 1"):
        verify_charter(SignedCharter(charter=CHARTER, signatures=signatures))


def test_enough_founders_make_a_charter_valid() -> None:
    assert verify_charter(signed_charter(CHARTER, *FOUNDERS[:2])) == CHARTER


def test_error_for_too_few_founders_gives_the_counts() -> None:
    assert_only_one_counts(SIGNED_BY_ONE.signatures)


def test_a_founder_counts_once() -> None:
    assert_only_one_counts(SIGNED_BY_ONE.signatures * 2)
    assert sign_charter(SIGNED_BY_ONE, FOUNDERS[0]) == SIGNED_BY_ONE


def test_a_stranger_counts_nothing_and_cannot_sign() -> None:
    assert_only_one_counts((*SIGNED_BY_ONE.signatures, sign_unchecked(CHARTER, STRANGER)))
    with pytest.raises(CharterError, match="not one of the charter's founders"):
        sign_charter(SIGNED_BY_ONE, STRANGER)


def test_a_signature_for_another_kind_of_document_counts_nothing() -> None:
    signed_as_passport = sign_unchecked(CHARTER, FOUNDERS[1], domain="passport")

    assert_only_one_counts((*SIGNED_BY_ONE.signatures, signed_as_passport))


def test_the_expiry_second_itself_is_too_late() -> None:
    check_not_expired(CHARTER, EXPIRES_S - 0.001)
    with pytest.raises(CharterError, match="expired"):
        check_not_expired(CHARTER, EXPIRES_S)


def test_an_inconsistent_charter_is_neither_signed_nor_valid() -> None:
    # Three members that may each have 1 % of the weight cannot make up a whole mean.
    inconsistent = replace(CHARTER, weights=replace(CHARTER.weights, cap_percent=1))
    signatures = tuple(sign_unchecked(inconsistent, founder) for founder in FOUNDERS)

    with pytest.raises(CharterError, match="below 100 %"):
        sign_charter(SignedCharter(charter=inconsistent), FOUNDERS[0])
    with pytest.raises(CharterError, match="below 100 %"):
        verify_charter(SignedCharter(charter=inconsistent, signatures=signatures))


def test_a_flood_of_signatures_is_refused() -> None:
    signatures = signed_charter(CHARTER, *FOUNDERS).signatures

    with pytest.raises(CharterError, match="more than"):
        verify_charter(SignedCharter(charter=CHARTER, signatures=signatures * 100))


def test_signing_order_does_not_change_the_document() -> None:
    first, second = FOUNDERS[:2]

    assert signed_charter(CHARTER, first, second) == signed_charter(CHARTER, second, first)


def test_the_run_id_is_the_hash_of_sorted_compact_json() -> None:
    signed_bytes = canonical_bytes(CHARTER)
    sorted_compact_json = json.dumps(json.loads(signed_bytes), sort_keys=True, separators=(",", ":")).encode()

    assert run_id(CHARTER) == hashlib.sha256(signed_bytes).hexdigest()
    assert signed_bytes[:40] == sorted_compact_json[:40]
    assert json.loads(signed_bytes)["outer"] == {"kind": "nesterov", "lr": 0.7, "momentum": 0.9}


def test_unused_newer_table_does_not_change_the_run_id() -> None:
    with_data_table = replace(CHARTER, data=Data(licences=("CC0-1.0",)))

    assert b'"data"' not in canonical_bytes(CHARTER)
    assert run_id(with_data_table) != run_id(CHARTER)
    assert verify_charter(signed_charter(with_data_table, *FOUNDERS[:2])) == with_data_table


def test_any_difference_changes_the_run_id() -> None:
    a_second_later = replace(CHARTER, run=replace(CHARTER.run, created=CHARTER.run.created + 1))
    other_rate = replace(CHARTER, training=replace(CHARTER.training, inner_lr=2.1e-3))

    assert run_id(a_second_later) != run_id(CHARTER)
    assert run_id(other_rate) != run_id(CHARTER)


@given(position=st.integers(min_value=0), flipped_bits=st.integers(1, 255))
def test_any_changed_byte_of_the_signed_bytes_breaks_the_signature(position: int, flipped_bits: int) -> None:
    signed_bytes = bytearray(canonical_bytes(CHARTER))
    signature = bytes.fromhex(SIGNED_BY_ONE.signatures[0].signature)
    assert verify(FOUNDERS[0].peer_id, signature, "charter", bytes(signed_bytes))

    signed_bytes[position % len(signed_bytes)] ^= flipped_bits

    assert not verify(FOUNDERS[0].peer_id, signature, "charter", bytes(signed_bytes))


@given(position=st.integers(0, 63), flipped_bits=st.integers(1, 255))
def test_any_changed_byte_of_a_signature_is_refused(position: int, flipped_bits: int) -> None:
    first, second = signed_charter(CHARTER, *FOUNDERS[:2]).signatures
    signature = bytearray.fromhex(first.signature)

    signature[position] ^= flipped_bits

    assert_only_one_counts((replace(first, signature=signature.hex()), second))
