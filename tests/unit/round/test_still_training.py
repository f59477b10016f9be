"""Tests of `StillTraining`, which infers from announcements which peers are still taking inner steps."""

import msgspec

from swarm.net import wire
from swarm.round.due import RENEWED_WITHIN_S, StillTraining

ALL = {"a", "b", "c"}
ENTRY = wire.Announcement(
    run_id="run",
    peer="a",
    region="eu",
    passport=b"",
    addresses=(),
    dialable=True,
    relays=(),
    round=3,
    tokens=0,
    tokens_per_s=0.0,
    phase="training",
    at=100.0,
)


def test_only_peers_that_are_training_in_this_round_count() -> None:
    ready = msgspec.structs.replace(ENTRY, phase="ready")
    earlier = msgspec.structs.replace(ENTRY, round=2)
    seen = StillTraining()
    assert seen.of_round(ALL, {"a": ENTRY, "b": ready, "c": earlier}, 3, 0.0) == {"a"}


def test_announcement_expires_unless_it_is_renewed() -> None:
    """The directory keeps showing an entry where the peer can no longer renew it."""
    seen = StillTraining()
    assert seen.of_round(ALL, {"a": ENTRY}, 3, 0.0) == {"a"}
    assert seen.of_round(ALL, {"a": ENTRY}, 3, RENEWED_WITHIN_S) == {"a"}
    assert seen.of_round(ALL, {"a": ENTRY}, 3, RENEWED_WITHIN_S + 1) == frozenset()
    renewed = msgspec.structs.replace(ENTRY, at=105.0)
    assert seen.of_round(ALL, {"a": renewed}, 3, 200.0) == {"a"}
    assert seen.of_round(ALL, {}, 3, 201.0) == frozenset()
    assert seen.of_round(ALL, {"a": renewed}, 3, 240.0) == frozenset(), "gone from one look and back is no renewal"


def test_an_older_entry_renews_nothing() -> None:
    seen = StillTraining()
    seen.of_round(ALL, {"a": ENTRY}, 3, 0.0)
    older = msgspec.structs.replace(ENTRY, at=99.0)
    assert seen.of_round(ALL, {"a": older}, 3, RENEWED_WITHIN_S + 1) == frozenset()


def test_unrequested_or_doubted_peer_does_not_count() -> None:
    seen = StillTraining()
    assert seen.of_round({"b"}, {"a": ENTRY}, 3, 0.0) == frozenset()
    seen.doubted.add("a")
    assert seen.of_round(ALL, {"a": ENTRY}, 3, 0.0) == frozenset()
