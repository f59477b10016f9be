"""Tests of `StillTraining`, which infers which peers are still taking inner steps, so that a round waits for them.

Peers publish announcements of their round and phase in the DHT, and renew them with a later timestamp (`at`).
"""

from msgspec.structs import replace

from swarm.net import wire
from swarm.round.timing.due import RENEWED_WITHIN_S, StillTraining

PEERS = {"a", "b", "c"}
ROUND = 3
TRAINING = wire.Announcement(
    run_id="run",
    peer="a",
    region="eu",
    passport=b"",
    addresses=(),
    dialable=True,
    relays=(),
    round=ROUND,
    tokens=0,
    tokens_per_s=0.0,
    phase="training",
    at=100.0,
)


def test_only_peers_that_are_training_in_this_round_count() -> None:
    announcements = {"a": TRAINING, "b": replace(TRAINING, phase="ready"), "c": replace(TRAINING, round=ROUND - 1)}

    assert StillTraining().of_round(PEERS, announcements, ROUND, now_s=0.0) == {"a"}


def test_announcement_expires_unless_it_is_renewed() -> None:
    """The DHT keeps showing the announcement of a peer that can no longer renew it."""
    tracker = StillTraining()
    assert tracker.of_round(PEERS, {"a": TRAINING}, ROUND, now_s=0.0) == {"a"}
    assert tracker.of_round(PEERS, {"a": TRAINING}, ROUND, now_s=RENEWED_WITHIN_S) == {"a"}
    assert not tracker.of_round(PEERS, {"a": TRAINING}, ROUND, now_s=RENEWED_WITHIN_S + 1)

    renewed = replace(TRAINING, at=TRAINING.at + 5)
    assert tracker.of_round(PEERS, {"a": renewed}, ROUND, now_s=200.0) == {"a"}

    # An announcement that vanishes and returns unchanged has not been renewed.
    assert not tracker.of_round(PEERS, {}, ROUND, now_s=201.0)
    assert not tracker.of_round(PEERS, {"a": renewed}, ROUND, now_s=240.0)


def test_an_older_announcement_renews_nothing() -> None:
    tracker = StillTraining()
    tracker.of_round(PEERS, {"a": TRAINING}, ROUND, now_s=0.0)

    older = replace(TRAINING, at=TRAINING.at - 1)

    assert not tracker.of_round(PEERS, {"a": older}, ROUND, now_s=RENEWED_WITHIN_S + 1)


def test_peer_that_was_not_asked_about_does_not_count() -> None:
    assert not StillTraining().of_round({"b"}, {"a": TRAINING}, ROUND, now_s=0.0)


def test_doubted_peer_does_not_count() -> None:
    tracker = StillTraining()

    tracker.doubted.add("a")

    assert not tracker.of_round(PEERS, {"a": TRAINING}, ROUND, now_s=0.0)
