"""At startup, a peer verifies only its latest ledger heads and receipts, however many it has stored."""

import asyncio
from pathlib import Path

import pytest

from swarm.errors import ProtocolError
from swarm.sovereignty import signed, statements
from swarm.sovereignty.heads import HEADS_NAME, OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import Notary
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.receipts import FrameInbox, Receipts
from swarm.sovereignty.signed import FrameReceipt, Signed, TreeHead
from tests.simulation import peer_identity

ME = peer_identity(0)
OTHER = peer_identity(1)


@pytest.fixture
def verified(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    calls = list[object]()
    verify = signed.verify
    monkeypatch.setattr(signed, "verify", lambda *given: calls.append(given) or verify(*given))
    return calls


def receipt(number: int) -> Signed:
    return FrameReceipt("run", ME.peer_id, number, 10, bytes(3 * 32), 0.0).sign(OTHER)


def test_only_the_last_whole_head_is_verified(tmp_path: Path, verified: list[object]) -> None:
    async def sign(ledger: Ledger) -> None:
        heads = OwnHeads(tmp_path, ME, "run", ledger)
        notary = Notary(tmp_path)
        for number in range(20):
            ledger.record("peer", Kind.CONTROL, b"frame", "permit")
            head = await heads.sign(number, 0.0)
            assert head is not None
            notary.keep(head, TreeHead.read(head))

    with Ledger(tmp_path / "ledger.jsonl", lambda: 0.0) as ledger:
        asyncio.run(sign(ledger))
        with (tmp_path / HEADS_NAME).open("ab") as file:
            file.write(b'{"torn')
        verified.clear()
        known = Notary(tmp_path).known(ME.peer_id)
        assert known is not None
        assert known.size == OwnHeads(tmp_path, ME, "run", ledger).size == 20
        assert len(verified) == 2


def test_lines_longer_than_a_block_are_read_intact_in_reverse(tmp_path: Path) -> None:
    made = [
        FrameReceipt("run", ME.peer_id, n + 1, 1, bytes(32 * size), 0.0) for n, size in enumerate((1, 5000, 1500, 2))
    ]
    statements.append(tmp_path / "file", [each.sign(OTHER) for each in made])
    assert [each for _, each in statements.newest_first(tmp_path / "file", FrameReceipt.read)] == made[::-1]


@pytest.mark.parametrize("count", [None, "", "12 9", "99999999 500 0\n"])
def test_receipts_are_counted_from_their_saved_count(tmp_path: Path, verified: list[object], count: str | None) -> None:
    receipts = Receipts(tmp_path, ME, "run")
    inbox = FrameInbox()
    for number in range(1, 71):
        receipts.keep(receipt(number), 3 * number)
        inbox.note(OTHER.peer_id, b"frame")
        receipts.countersign(inbox, OTHER.peer_id, 0.0)
        receipts.mark_delivered(OTHER.peer_id)
    if count is not None:  # torn, or ahead of the receipts
        (tmp_path / "receipts" / "got" / f"{OTHER.peer_id}.count").write_text(count)
    verified.clear()
    again = Receipts(tmp_path, ME, "run")
    inbox.note(OTHER.peer_id, b"frame")
    (given,) = again.countersign(inbox, OTHER.peer_id, 0.0)
    with pytest.raises(ProtocolError, match="more frames than were sent"):
        again.keep(receipt(71), 3 * 71 - 1)
    assert len(verified) == 2 + (70 % 32 if count is None else 70)
    again.keep(receipt(71), 3 * 71)
    assert FrameReceipt.read(given).number == 71
