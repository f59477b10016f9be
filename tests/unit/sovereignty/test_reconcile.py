"""Reconciling two peers' accounts of the frames (messages) between them: agreement, differences and contradictions.

A sender's ledger lists what it has sent. The recipient *countersigns* what has arrived, in numbered *receipts*, of
which both keep a copy. A frame without a receipt may just be lost, but a receipt without a ledger entry is a fault.
"""

from pathlib import Path

import pytest

from swarm.errors import ProtocolError, StateError
from swarm.sovereignty import statements
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.receipts import (
    MAX_RECEIPTS_PER_FRAME,
    MAX_UNSENT_PEERS,
    MAX_WAITING_FRAMES,
    FrameInbox,
    Receipts,
)
from swarm.sovereignty.signed import MAX_RECEIPT_FRAMES, FrameReceipt, Signed
from tests.simulation import peer_identity
from tests.unit.sovereignty.ledgers import ADA, BO, CY, RUN_ID, PeerWithLedger


@pytest.fixture
def ada(tmp_path: Path) -> PeerWithLedger:
    """The sender. The first two entries of her ledger have nothing to do with Bo."""
    ada = PeerWithLedger(tmp_path / "ada", ADA)
    ada.send("directory", frames=2)
    return ada


@pytest.fixture
def bo(tmp_path: Path) -> PeerWithLedger:
    """The recipient. His ledger has one unrelated entry, so that he can sign it."""
    bo = PeerWithLedger(tmp_path / "bo", BO)
    bo.send("directory", frames=1)
    return bo


def sign_and_reconcile(ada: PeerWithLedger, bo: PeerWithLedger):
    ada.sign()
    bo.sign()
    return reconcile(ada.path, bo.path)


def replace_receipts_for_ada(bo: PeerWithLedger, receipts: list[Signed]) -> None:
    """Overwrite Bo's copies of the receipts that he has given to Ada."""
    statements.replace(bo.folder / "receipts" / "given" / f"{ADA.peer_id}.jsonl", receipts)


def test_ledgers_agree_whatever_the_order_of_arrival(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    frames = ada.send(BO.peer_id, frames=6)
    first_four_reversed = frames[:4][::-1]
    for receipt in bo.countersign(ADA.peer_id, first_four_reversed) + bo.countersign(ADA.peer_id, frames[4:]):
        ada.receipts.keep(receipt, 100)
    ada.countersign(BO.peer_id, bo.send(ADA.peer_id, frames=3))

    report = sign_and_reconcile(ada, bo)

    assert report.agrees
    assert not report.faults
    to_bo, to_ada = report.directions
    assert (to_bo.sender, to_bo.receiver) == (ADA.peer_id, BO.peer_id)
    assert to_bo.receipts == 2
    assert to_bo.agreed_frames == 6
    assert to_bo.agreed_bytes == sum(map(len, frames))
    assert to_ada.agreed_frames == 3


def test_lost_frames_are_reported_as_a_difference_and_not_a_fault(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    frames = ada.send(BO.peer_id, frames=6)
    lost = [frames[2], frames[5]]  # these are entries 4 and 7 of her ledger, and both are updates
    bo.countersign(ADA.peer_id, [frame for frame in frames if frame not in lost])

    report = sign_and_reconcile(ada, bo)

    assert not report.agrees
    assert not report.faults
    to_bo = report.directions[0]
    assert to_bo.sent_only_frames == 2
    assert to_bo.sent_only_entries == (4, 7)
    assert to_bo.sent_only_bytes == sum(map(len, lost))
    assert to_bo.sent_only_by_kind == {"update": 2}
    assert "sent and not countersigned: 2 frames" in report.text
    assert "entries 4, 7" in report.text


def test_a_frame_that_the_senders_ledger_hides_is_a_contradiction(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    frames = ada.send(BO.peer_id, frames=3)
    bo.countersign(ADA.peer_id, [*frames, b"off the record"])

    report = sign_and_reconcile(ada, bo)

    assert not report.agrees
    assert report.directions[0].received_only_frames == 1
    assert "countersigned 1 frames (receipt 1)" in report.faults[0]
    assert reconcile(bo.path, ada.path).faults == report.faults


def test_one_copy_of_a_receipt_is_enough_and_two_must_be_the_same(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    frames = ada.send(BO.peer_id, frames=3)
    (receipt,) = bo.countersign(ADA.peer_id, frames)
    ada.receipts.keep(receipt, len(frames))

    replace_receipts_for_ada(bo, [])
    assert sign_and_reconcile(ada, bo).directions[0].agreed_frames == 3

    first_digest = FrameReceipt.read(receipt).digests[:32]
    for_first_frame_only = FrameReceipt(RUN_ID, ADA.peer_id, 1, len(frames[0]), first_digest, at=0.0)
    replace_receipts_for_ada(bo, [for_first_frame_only.sign(BO)])
    assert "two different receipts with number 1" in reconcile(ada.path, bo.path).faults[0]


def test_receipts_that_lie_about_bytes_or_signer_are_faults(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    (signed,) = bo.countersign(ADA.peer_id, ada.send(BO.peer_id, frames=2))
    ada.sign()
    bo.sign()
    receipt = FrameReceipt.read(signed)
    one_byte_short = FrameReceipt(RUN_ID, ADA.peer_id, 1, receipt.bytes - 1, receipt.digests, receipt.at)
    false_receipts_by_fault = {
        "for the same frames": one_byte_short.sign(BO),
        "a receipt by": receipt.sign(CY),
        "not its author's": Signed(BO.peer_id, signed.payload, signature=bytes(64)),
    }

    for fault, false_receipt in false_receipts_by_fault.items():
        replace_receipts_for_ada(bo, [false_receipt])
        assert fault in reconcile(ada.path, bo.path).faults[0]


def test_reconciling_needs_two_different_identifiable_peers(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    ada.sign()  # Bo signs nothing, so his ledger has no known owner

    with pytest.raises(StateError, match="same peer"):
        reconcile(ada.path, ada.path)
    with pytest.raises(StateError, match="says whose it is"):
        reconcile(ada.path, bo.path)


def test_a_receipt_is_kept_once_and_never_for_more_than_was_sent(ada: PeerWithLedger, bo: PeerWithLedger) -> None:
    frames = ada.send(BO.peer_id, frames=3)
    (first,) = bo.countersign(ADA.peer_id, frames[:2])
    (second,) = bo.countersign(ADA.peer_id, frames[2:])

    for receipt in (first, first, second, first):
        ada.receipts.keep(receipt, len(frames))

    assert list(statements.read(ada.folder / "receipts" / "got" / f"{BO.peer_id}.jsonl")) == [first, second]

    # A third receipt makes six frames in all, which Ada notices even after a restart. Cy cannot keep it either.
    (third,) = bo.countersign(ADA.peer_id, frames)
    with pytest.raises(ProtocolError, match="more frames than were sent"):
        Receipts(ada.folder, ADA, RUN_ID).keep(third, 5)
    with pytest.raises(ProtocolError, match="another peer"):
        Receipts(ada.folder, CY, RUN_ID).keep(third, 100)

    # Bo's numbering survives a restart too.
    (fourth,) = PeerWithLedger(bo.folder, BO).countersign(ADA.peer_id, frames)
    assert FrameReceipt.read(fourth).number == 4


def test_receipts_are_offered_until_they_are_delivered(bo: PeerWithLedger) -> None:
    inbox = FrameInbox()
    for number in range(MAX_RECEIPT_FRAMES + 1):
        inbox.note(ADA.peer_id, b"%d" % number)

    receipts = bo.receipts.countersign(inbox, ADA.peer_id, 0.0)

    assert [len(FrameReceipt.read(receipt).frames) for receipt in receipts] == [MAX_RECEIPT_FRAMES, 1]
    assert bo.receipts.countersign(inbox, ADA.peer_id, 1.0) == receipts
    assert not inbox.senders
    bo.receipts.mark_delivered(ADA.peer_id)
    assert bo.receipts.countersign(inbox, ADA.peer_id, 1.0) == ()


def test_undelivered_receipts_are_kept_in_memory_only_for_the_latest_senders(bo: PeerWithLedger) -> None:
    inbox = FrameInbox()
    senders = [peer_identity(number).peer_id for number in range(MAX_UNSENT_PEERS + 2)]

    for sender in senders:
        inbox.note(sender, b"word")
        bo.receipts.countersign(inbox, sender, 2.0)

    assert [len(bo.receipts.countersign(inbox, sender, 3.0)) for sender in senders[:4]] == [0, 0, 1, 1]


def test_frames_that_wait_for_receipts_are_bounded() -> None:
    inbox = FrameInbox()

    for _ in range(MAX_WAITING_FRAMES + 5):
        inbox.note(ADA.peer_id, b"")

    for _ in range(MAX_RECEIPTS_PER_FRAME):
        assert len(inbox.take(ADA.peer_id)) == MAX_RECEIPT_FRAMES
    assert not inbox.take(ADA.peer_id)
