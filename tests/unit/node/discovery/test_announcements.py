"""Reading peers' announcements from the DHT: signature checks are cached, but age and passport are checked each time.

Most tests first read a valid announcement, which puts it into the cache. `read_announcement` returns None to ignore
one.
"""

import pytest
from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.net import wire
from swarm.node.discovery.announcements import MAX_CLOCK_SKEW_S, read_announcement
from tests.governing import make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.node.discovery.sample_announcements import (
    ANNOUNCED_AT_S,
    PASSPORT_EXPIRES_S,
    RUN,
    make_announcement,
    make_signed_announcement,
)

AUTHOR = peer_identity(1)
OTHER_PEER = peer_identity(2)
MEMBER = MEMBER_KEYS[0]
ANNOUNCEMENT = make_announcement(1)
SIGNED = make_signed_announcement(1)


@pytest.mark.parametrize(
    ("age_s", "is_accepted"),
    [(-MAX_CLOCK_SKEW_S - 1, False), (-MAX_CLOCK_SKEW_S, True), (0.0, True), (MAX_CLOCK_SKEW_S + 1, False)],
)
def test_cached_announcement_is_still_checked_for_age(age_s: float, is_accepted: bool) -> None:
    assert read_announcement(SIGNED, RUN, ANNOUNCED_AT_S) == ANNOUNCEMENT

    result = read_announcement(SIGNED, RUN, ANNOUNCED_AT_S + age_s)

    assert result == (ANNOUNCEMENT if is_accepted else None)


def test_cached_announcement_expires_with_its_passport() -> None:
    signed = make_signed_announcement(1, at=PASSPORT_EXPIRES_S - 1.0)

    assert read_announcement(signed, RUN, PASSPORT_EXPIRES_S - 0.5) is not None
    assert read_announcement(signed, RUN, PASSPORT_EXPIRES_S + 0.5) is None


@pytest.mark.parametrize(
    ("revocation", "is_accepted"),
    [
        (make_revocation(RUN.id, MEMBER.peer_id, [MEMBER], peer=AUTHOR.peer_id), False),
        (make_revocation(RUN.id, MEMBER.peer_id, MEMBER_KEYS[1:10]), False),
        (make_revocation(RUN.id, MEMBER.peer_id, [MEMBER], peer=OTHER_PEER.peer_id), True),
    ],
    ids=["its member revokes the peer", "the others revoke its member", "its member revokes another peer"],
)
def test_cached_announcement_is_rejected_once_its_passport_is_revoked(revocation: bytes, is_accepted: bool) -> None:
    assert read_announcement(SIGNED, RUN, ANNOUNCED_AT_S) == ANNOUNCEMENT
    run_after_revocation = RUN.under(epochs.apply_document(RUN.rules, revocation))

    result = read_announcement(SIGNED, run_after_revocation, ANNOUNCED_AT_S)

    assert result == (ANNOUNCEMENT if is_accepted else None)


def test_cached_announcement_is_valid_only_for_its_own_run() -> None:
    other_run = Run(replace(RUN.charter, run=replace(RUN.charter.run, name="other")))

    for _ in range(2):
        assert read_announcement(SIGNED, RUN, ANNOUNCED_AT_S) == ANNOUNCEMENT
        assert read_announcement(SIGNED, other_run, ANNOUNCED_AT_S) is None


def test_announcement_signed_by_another_peer_is_always_ignored() -> None:
    forged = wire.encode_sealed(wire.seal(OTHER_PEER, ANNOUNCEMENT))

    for _ in range(2):
        assert read_announcement(forged, RUN, ANNOUNCED_AT_S) is None


def test_announcement_must_name_the_region_of_its_passport() -> None:
    assert read_announcement(make_signed_announcement(1, region="asia"), RUN, ANNOUNCED_AT_S) is None
