"""The inbox remembers the hash and size of each received frame (message), until its sender gets a receipt for it."""

import pytest
from blake3 import blake3

from swarm.sovereignty import receipts
from swarm.sovereignty.receipts import FrameInbox
from swarm.sovereignty.signed import MAX_RECEIPT_FRAMES
from tests.simulation import peer_identity

ADA, BO, CY = (peer_identity(number).peer_id for number in range(3))


def test_frames_are_taken_once_in_order_with_their_sizes() -> None:
    inbox = FrameInbox()
    frames = [b"x" * (number % 7) + b"%d" % number for number in range(MAX_RECEIPT_FRAMES + 3)]
    for frame in frames:
        inbox.note(ADA, memoryview(frame))
    inbox.note(BO, b"")

    taken = inbox.take(ADA) + inbox.take(ADA)  # each call takes the frames of one receipt at most

    assert taken == [(blake3(frame).digest(), len(frame)) for frame in frames]
    assert inbox.take(ADA) == []
    assert inbox.senders == [BO]

    inbox.note(ADA, b"more")
    assert inbox.take(ADA) == [(blake3(b"more").digest(), len(b"more"))]


def test_least_recently_heard_sender_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    # Twelve frames are too many, and Bo has been silent longest.
    monkeypatch.setattr(receipts, "MAX_TOTAL_WAITING_FRAMES", 10)
    inbox = FrameInbox()
    for sender in (ADA, BO, CY, ADA):
        for _ in range(3):
            inbox.note(sender, b"frame")

    assert inbox.senders == [CY, ADA]
    assert {sender: len(inbox.take(sender)) for sender in (ADA, BO, CY)} == {ADA: 6, BO: 0, CY: 3}

    # The same happens if there are too many senders.
    monkeypatch.setattr(receipts, "MAX_SENDERS", 2)
    for sender in (ADA, BO, CY):
        inbox.note(sender, b"frame")

    assert inbox.senders == [BO, CY]
