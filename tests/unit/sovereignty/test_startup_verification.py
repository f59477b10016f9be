"""At startup, a peer verifies the signatures of only its latest heads and receipts, however many it has stored.

A *head* is a signed hash of a ledger, and a *receipt* is a recipient's signed list of the frames that have reached it.
"""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarm.errors import ProtocolError
from swarm.sovereignty import signed, statements
from swarm.sovereignty.heads import HEADS_NAME, OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import Notary
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.receipts import FrameInbox, Receipts
from swarm.sovereignty.signed import FrameReceipt, TreeHead
from tests.simulation import peer_identity

ME = peer_identity(0)
OTHER = peer_identity(1)
FRAMES_PER_RECEIPT = 3
DIGEST_BYTES = 32


@pytest.fixture
def verify(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the signatures that are verified."""
    verify = Mock(wraps=signed.verify)
    monkeypatch.setattr(signed, "verify", verify)
    return verify


def make_receipt(number: int, *, frames: int = FRAMES_PER_RECEIPT) -> FrameReceipt:
    return FrameReceipt("run", ME.peer_id, number, bytes=10, digests=bytes(frames * DIGEST_BYTES), at=0.0)


def test_only_the_last_whole_head_is_verified(tmp_path: Path, verify: Mock) -> None:
    async def sign_and_notarise_twenty_heads(ledger: Ledger) -> None:
        heads = OwnHeads(tmp_path, ME, "run", ledger)
        notary = Notary(tmp_path)
        for round_number in range(20):
            ledger.record("peer", Kind.CONTROL, b"frame", "permit")
            head = await heads.sign(round_number, 0.0)
            assert head is not None
            notary.keep(head, TreeHead.read(head))

    with Ledger(tmp_path / "ledger.jsonl", lambda: 0.0) as ledger:
        asyncio.run(sign_and_notarise_twenty_heads(ledger))
        with (tmp_path / HEADS_NAME).open("ab") as file:
            file.write(b'{"torn')
        verify.reset_mock()

        notarised_head = Notary(tmp_path).known(ME.peer_id)
        own_heads = OwnHeads(tmp_path, ME, "run", ledger)

        assert notarised_head is not None
        assert notarised_head.size == own_heads.size == 20
        assert verify.call_count == 2, "one for the notary, and one for the peer itself"


def test_lines_longer_than_a_block_are_read_intact_in_reverse(tmp_path: Path) -> None:
    receipts = [make_receipt(number, frames=frames) for number, frames in enumerate([1, 5000, 1500, 2], start=1)]
    statements.append(tmp_path / "file", [receipt.sign(OTHER) for receipt in receipts])

    newest_first = [receipt for _, receipt in statements.newest_first(tmp_path / "file", FrameReceipt.read)]

    assert newest_first == receipts[::-1]


@pytest.mark.parametrize(
    "damaged_count", [None, "", "12 9", "99999999 500 0\n"], ids=["intact", "empty", "torn", "ahead of the receipts"]
)
def test_receipts_are_counted_from_their_saved_count(tmp_path: Path, verify: Mock, damaged_count: str | None) -> None:
    """A peer saves the count of confirmed frames after every 32 receipts, and verifies only the receipts since."""
    stored = 70
    inbox = FrameInbox()
    receipts = Receipts(tmp_path, ME, "run")
    for number in range(1, stored + 1):  # this peer gets a receipt, and gives one
        receipts.keep(make_receipt(number).sign(OTHER), number * FRAMES_PER_RECEIPT)
        inbox.note(OTHER.peer_id, b"frame")
        receipts.countersign(inbox, OTHER.peer_id, 0.0)
        receipts.mark_delivered(OTHER.peer_id)
    if damaged_count is not None:
        (tmp_path / "receipts" / "got" / f"{OTHER.peer_id}.count").write_text(damaged_count)
    verify.reset_mock()

    # After a restart, both the numbering and the count of frames continue exactly.
    restarted = Receipts(tmp_path, ME, "run")
    inbox.note(OTHER.peer_id, b"frame")
    (own_receipt,) = restarted.countersign(inbox, OTHER.peer_id, 0.0)
    next_receipt = make_receipt(stored + 1).sign(OTHER)
    frames_sent = (stored + 1) * FRAMES_PER_RECEIPT
    with pytest.raises(ProtocolError, match="more frames than were sent"):
        restarted.keep(next_receipt, frames_sent - 1)

    recounted = stored % 32 if damaged_count is None else stored
    assert verify.call_count == recounted + 2, "the other two are its own last receipt and the new one"
    restarted.keep(next_receipt, frames_sent)
    assert FrameReceipt.read(own_receipt).number == stored + 1
