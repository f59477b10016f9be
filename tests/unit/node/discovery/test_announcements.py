"""DHT announcements: signature checks are cached, but age and passport are checked on every read."""

import msgspec
import pytest

from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.net import wire
from swarm.node.discovery.announcements import MAX_CLOCK_SKEW_S, read_announcement
from tests.governing import make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter
from tests.unit.node.discovery.sample_announcements import AUTHOR, ENTRY, EXPIRES_S, RUN, sealed


@pytest.mark.parametrize("skew_s", [-MAX_CLOCK_SKEW_S - 1, MAX_CLOCK_SKEW_S + 1, -MAX_CLOCK_SKEW_S, 0.0])
def test_cached_announcement_is_still_checked_for_age(skew_s: float) -> None:
    data = sealed()
    assert read_announcement(data, RUN, ENTRY.at) == ENTRY
    expected = ENTRY if abs(skew_s) <= MAX_CLOCK_SKEW_S else None
    assert read_announcement(data, RUN, ENTRY.at + skew_s) == expected


def test_cached_announcement_expires_with_its_passport() -> None:
    data = sealed(msgspec.structs.replace(ENTRY, at=EXPIRES_S - 1.0))
    assert read_announcement(data, RUN, EXPIRES_S - 0.5) is not None
    assert read_announcement(data, RUN, EXPIRES_S + 0.5) is None


def test_cached_announcement_is_rejected_once_its_passport_is_revoked() -> None:
    data = sealed()
    key = MEMBER_KEYS[0]
    assert read_announcement(data, RUN, ENTRY.at) == ENTRY
    for document in (
        make_revocation(RUN.id, key.peer_id, [key], peer=AUTHOR.peer_id),
        make_revocation(RUN.id, key.peer_id, MEMBER_KEYS[1:10]),
    ):
        assert read_announcement(data, RUN.under(epochs.apply_document(RUN.rules, document)), ENTRY.at) is None
    other = make_revocation(RUN.id, key.peer_id, [key], peer=peer_identity(2).peer_id)
    assert read_announcement(data, RUN.under(epochs.apply_document(RUN.rules, other)), ENTRY.at) == ENTRY


def test_cached_announcement_is_valid_only_for_its_own_run() -> None:
    data = sealed()
    other = Run(msgspec.structs.replace(small_charter(), run=msgspec.structs.replace(RUN.charter.run, name="other")))
    for _ in range(2):
        assert read_announcement(data, RUN, ENTRY.at) == ENTRY
        assert read_announcement(data, other, ENTRY.at) is None


def test_announcement_signed_by_another_peer_is_always_ignored() -> None:
    stolen = wire.encode_sealed(wire.seal(peer_identity(2), ENTRY))
    assert [read_announcement(stolen, RUN, ENTRY.at) for _ in range(2)] == [None, None]


def test_announcement_must_name_the_region_of_its_passport() -> None:
    assert read_announcement(sealed(msgspec.structs.replace(ENTRY, region="asia")), RUN, ENTRY.at) is None
