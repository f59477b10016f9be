"""Passports and admission: valid passports, every reason for a refusal, and tampering.

A *passport* is a member's signed statement that a peer works for it, in a certain country. In an open run, a volunteer
signs its own, under the member name "open".
"""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused, admit
from swarm.charter.manifest import Admission, Charter
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.signing import run_id
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.unit.charter.samples import ADA, BO, EXPIRES_S, NOW_S, PEERS, STRANGER, charter

PEER = PEERS[0]
MEMBERS_RUN = charter()
OPEN_RUN = replace(MEMBERS_RUN, admission=Admission(kind="open"))


def issue_from_ada(peer: PeerId = PEER.peer_id, jurisdiction: str = "DE") -> SignedPassport:
    return passports.issue(ADA, MEMBERS_RUN, peer, jurisdiction, EXPIRES_S, NOW_S)


def present(signed: SignedPassport, *, by: Identity = PEER, run: Charter = MEMBERS_RUN, now_s: float = NOW_S):
    """Return a run's answer to a peer that shows this passport."""
    return admit(signed, by.peer_id, run, run_id(run), now_s)


def sign_unchecked(payload: Passport, signer: Identity) -> SignedPassport:
    """Return a passport with a valid signature by any key, whatever the payload claims."""
    signature = signer.sign(passports.PASSPORT_DOMAIN, passports.encode_payload(payload)).hex()
    return SignedPassport(payload=payload, signer=signer.peer_id, signature=signature)


VALID = issue_from_ada()
ENCODED = passports.encode(VALID)


def test_a_members_peer_is_admitted() -> None:
    assert present(VALID) == Admitted(VALID.payload)
    assert (VALID.payload.member, VALID.payload.region) == ("Ada", "eu")


def test_a_slow_clock_does_not_refuse_a_new_passport() -> None:
    assert isinstance(present(VALID, now_s=NOW_S - 60), Admitted)


@pytest.mark.parametrize(
    ("changes", "signer", "reason"),
    [
        ({"run_id": "0" * 64}, ADA, Reason.WRONG_RUN),
        ({"peer_id": STRANGER.peer_id}, ADA, Reason.WRONG_PEER),
        ({"member": "Nobody"}, ADA, Reason.UNKNOWN_MEMBER),
        ({"member": "open"}, ADA, Reason.UNKNOWN_MEMBER),
        ({"member": "Bo"}, ADA, Reason.BAD_SIGNATURE),
        ({}, STRANGER, Reason.BAD_SIGNATURE),
        ({}, PEER, Reason.SELF_SIGNED),
        ({"member": "open"}, PEER, Reason.SELF_SIGNED),
        ({"expires": int(NOW_S)}, ADA, Reason.EXPIRED),
        ({"not_before": int(NOW_S) + 1}, ADA, Reason.NOT_YET_VALID),
        ({"region": "east-asia"}, ADA, Reason.WRONG_REGION),
        ({"jurisdiction": "US"}, ADA, Reason.WRONG_REGION),
    ],
)
def test_invalid_passport_is_refused_with_its_reason(
    changes: dict[str, object], signer: Identity, reason: Reason
) -> None:
    passport = sign_unchecked(replace(VALID.payload, **changes), signer)

    assert present(passport) == Refused(reason)


def test_a_payload_without_canonical_form_cannot_have_been_signed() -> None:
    too_large_for_json = -(2**60)
    passport = replace(VALID, payload=replace(VALID.payload, not_before=too_large_for_json))

    assert present(passport) == Refused(Reason.BAD_SIGNATURE)


def test_member_key_cannot_be_used_as_a_peer_key() -> None:
    for_herself = sign_unchecked(replace(VALID.payload, peer_id=ADA.peer_id), ADA)

    assert present(for_herself, by=ADA) == Refused(Reason.SELF_SIGNED)
    with pytest.raises(PassportError, match="second key"):
        issue_from_ada(peer=ADA.peer_id)


def test_an_open_run_admits_volunteers_and_members() -> None:
    volunteers_passport = passports.volunteer(STRANGER, OPEN_RUN, "JP", EXPIRES_S, NOW_S)
    members_passport = passports.issue(ADA, OPEN_RUN, PEER.peer_id, "DE", EXPIRES_S, NOW_S)

    assert present(volunteers_passport, by=STRANGER, run=OPEN_RUN) == Admitted(volunteers_passport.payload)
    assert volunteers_passport.payload.member == "open"
    assert isinstance(present(members_passport, run=OPEN_RUN), Admitted)


def test_a_volunteer_cannot_pose_as_a_member_or_be_vouched_for() -> None:
    payload = passports.volunteer(STRANGER, OPEN_RUN, "JP", EXPIRES_S, NOW_S).payload
    posing_as_ada = sign_unchecked(replace(payload, member="Ada"), STRANGER)
    signed_by_bo = sign_unchecked(payload, BO)

    assert present(posing_as_ada, by=STRANGER, run=OPEN_RUN) == Refused(Reason.SELF_SIGNED)
    assert present(signed_by_bo, by=STRANGER, run=OPEN_RUN) == Refused(Reason.BAD_SIGNATURE)


def test_a_closed_run_has_no_volunteers() -> None:
    with pytest.raises(PassportError, match="member's passport"):
        passports.volunteer(STRANGER, MEMBERS_RUN, "JP", EXPIRES_S, NOW_S)


@pytest.mark.parametrize(
    ("member", "peer", "jurisdiction", "expires_s", "cause"),
    [
        (STRANGER, PEER.peer_id, "DE", EXPIRES_S, "not the key of a member"),
        (ADA, PEER.peer_id, "US", EXPIRES_S, "no region"),
        (ADA, PEER.peer_id, "DE", NOW_S, "expired"),
        (ADA, PeerId("QmOld"), "DE", EXPIRES_S, "QmOld"),
    ],
)
def test_no_passport_is_issued_that_would_not_be_accepted(
    member: Identity, peer: PeerId, jurisdiction: str, expires_s: float, cause: str
) -> None:
    with pytest.raises(PassportError, match=cause):
        passports.issue(member, MEMBERS_RUN, peer, jurisdiction, expires_s, NOW_S)


def test_passport_round_trips_through_its_encoding() -> None:
    assert passports.decode(ENCODED) == VALID
    assert len(ENCODED) <= passports.MAX_PASSPORT_BYTES


def test_different_passports_have_different_digests() -> None:
    assert passports.digest(VALID) != passports.digest(issue_from_ada(jurisdiction="FR"))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{}",
        b"null",
        b"\xff\xfe",
        pytest.param(b"[" * 4000, id="deeply nested"),
        pytest.param(b" " * 4097, id="too long"),
        pytest.param(ENCODED + b"\n", id="second newline"),
        pytest.param(ENCODED.rstrip(), id="no newline"),
        pytest.param(json.dumps(json.loads(ENCODED), indent=1).encode(), id="indented"),
    ],
)
def test_malformed_passports_are_refused(data: bytes) -> None:
    with pytest.raises(PassportError):
        passports.decode(data)


@given(st.binary(max_size=100))
def test_no_bytes_crash_the_decoder(data: bytes) -> None:
    with pytest.raises(PassportError):
        passports.decode(data)


@given(position=st.integers(0, len(ENCODED) - 1), flipped_bits=st.integers(1, 255))
def test_any_changed_byte_is_refused(position: int, flipped_bits: int) -> None:
    data = bytearray(ENCODED)
    data[position] ^= flipped_bits

    try:
        passport = passports.decode(bytes(data))
    except PassportError:
        return

    assert isinstance(present(passport), Refused)
