"""The restart document: who may sign it, what it must contain, and its canonical encoding.

If a run has lost most of its voters, its founders sign a *restart*. That names the last round to keep, by number and by
the digest of its record, and the peers and witnesses that vote from then on. Restarts are numbered by their `term`.
"""

import msgspec
import pytest

from swarm.charter.restart import (
    MAX_RESTART_BYTES,
    MAX_TERM,
    SignedRestart,
    decode,
    encode,
    sign_restart,
    verify_restart,
)
from swarm.errors import CharterError
from tests.unit.charter import samples
from tests.unit.charter.restarts import CHARTER, VALID_RESTART, signed_restart


def test_restart_that_enough_founders_have_signed_is_valid() -> None:
    assert verify_restart(decode(encode(signed_restart())), CHARTER) == VALID_RESTART


def test_signing_twice_counts_once() -> None:
    signed_twice = sign_restart(signed_restart(signers=1), CHARTER, samples.FOUNDERS[0])

    assert len(signed_twice.signatures) == 1
    with pytest.raises(CharterError, match="2 of 3 founders and has 1"):
        verify_restart(signed_twice, CHARTER)


def test_a_member_that_is_no_founder_cannot_sign() -> None:
    signatures = signed_restart().signatures
    in_adas_name = msgspec.structs.replace(signatures[0], key=samples.ADA.peer_id)

    with pytest.raises(CharterError, match="not one of the charter's founders"):
        sign_restart(signed_restart(), CHARTER, samples.ADA)
    with pytest.raises(CharterError, match="not one of the charter's founders"):
        verify_restart(SignedRestart(restart=VALID_RESTART, signatures=(*signatures, in_adas_name)), CHARTER)


@pytest.mark.parametrize(
    "change", [{"term": 2}, {"round": 8}, {"record": "d" * 64}, {"peers": VALID_RESTART.peers[:1]}]
)
def test_signatures_cover_every_field(change: dict[str, object]) -> None:
    changed = msgspec.structs.replace(VALID_RESTART, **change)
    tampered = SignedRestart(restart=changed, signatures=signed_restart().signatures)

    with pytest.raises(CharterError, match="has 0"):
        verify_restart(tampered, CHARTER)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"run_id": "0" * 64}, "another run"),
        ({"term": 0}, "term is 0"),
        ({"term": MAX_TERM + 1}, "term is"),
        ({"round": -1}, "follows round -1"),
        ({"record": "c" * 63}, "64 lowercase"),
        ({"record": "C" * 64}, "64 lowercase"),
        ({"record": ""}, "64 lowercase"),
        ({"round": 0}, "empty for round 0"),
        ({"peers": ()}, "1 to"),
        ({"peers": (VALID_RESTART.peers[0], VALID_RESTART.peers[0])}, "twice"),
        ({"witnesses": (VALID_RESTART.peers[0],)}, "twice"),
        ({"peers": ("nobody",)}, "voter set"),
        ({"members": ("ada",)}, "1 members for 2 peers"),
        ({"members": ("ada", "x" * 65)}, "1 to 64 characters"),
        ({"members": ("ada", "b\x1bo")}, "control characters"),
    ],
)
def test_inconsistent_restart_is_refused(change: dict[str, object], cause: str) -> None:
    with pytest.raises(CharterError, match=cause):
        signed_restart(msgspec.structs.replace(VALID_RESTART, **change))


def test_a_member_that_an_amendment_has_added_may_be_named() -> None:
    payload = msgspec.structs.replace(VALID_RESTART, members=("ada", "joined since"))

    assert verify_restart(decode(encode(signed_restart(payload))), CHARTER) == payload


@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b"\xff", b"[" * 10_000, encode(signed_restart()) + b" ", bytes(MAX_RESTART_BYTES + 1)],
    ids=["empty", "no fields", "no text", "deeply nested", "trailing space", "too long"],
)
def test_other_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(CharterError, match="restart"):
        decode(data)
