"""Reconciles two peers' ledgers with each other's receipts, in both directions, for `tapestry audit reconcile`.

A ledger lists the messages (frames) that a peer has sent, and the receiver *countersigns* those that arrive by listing
them in a signed receipt. A receipt for a frame that is missing from the sender's ledger is a contradiction between two
signed documents. A frame without a receipt is not: its stream may have broken, it may still be in flight, or the
receiver may have died before signing. Receipts are read from both peers' state folders, and one copy of each is enough.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import statements
from swarm.sovereignty.auditing.stored_heads import owner_of
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.gaps import gaps_among, receipts_over_gaps
from swarm.sovereignty.ledger import read_entries
from swarm.sovereignty.receipts import RECEIPTS_NAME
from swarm.sovereignty.signed import FrameReceipt

_MAX_LISTED_ENTRIES = 20


@dataclass(frozen=True)
class Direction:
    """The comparison of what one peer's ledger says that it sent with what the other peer has countersigned."""

    sender: PeerId
    receiver: PeerId
    receipts: int
    agreed_frames: int
    agreed_bytes: int
    sent_only_frames: int
    """The number of frames that are in the sender's ledger, but on no receipt."""
    sent_only_bytes: int
    sent_only_by_kind: dict[str, int]
    """The number of those frames, by kind."""
    sent_only_entries: tuple[int, ...]
    """The numbers of the first few of those entries in the sender's ledger."""
    received_only_frames: int
    """The number of frames that the receiver has countersigned, but that are not in the sender's ledger."""
    frames_in_gaps: int = 0
    """How many of those fall into a gap that the sender's ledger declares."""

    @property
    def text(self) -> str:
        """The report for a terminal."""
        lines = [
            f"{self.sender} to {self.receiver}: {self.agreed_frames} frames ({self.agreed_bytes} bytes) agreed, "
            f"by {self.receipts} receipts"
        ]
        if self.sent_only_frames:
            kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(self.sent_only_by_kind.items()))
            entries = ", ".join(map(str, self.sent_only_entries))
            more = ", ..." if self.sent_only_frames > _MAX_LISTED_ENTRIES else ""
            lines.append(
                f"  sent and not countersigned: {self.sent_only_frames} frames ({self.sent_only_bytes} bytes): {kinds}"
            )
            lines.append(f"    entries {entries}{more}")
        if self.received_only_frames:
            lines.append(f"  countersigned and not in the sender's ledger: {self.received_only_frames} frames")
        if self.frames_in_gaps:
            lines.append(f"    {self.frames_in_gaps} of them fall into a gap that the ledger declares")
        return "\n".join(lines)


@dataclass(frozen=True)
class Reconciliation:
    """The result of reconciling two ledgers in both directions."""

    agrees: bool
    """Whether there is no contradiction and every sent frame is countersigned."""
    directions: tuple[Direction, ...]
    faults: tuple[str, ...]

    @property
    def text(self) -> str:
        """The report for a terminal."""
        return "\n".join(direction.text for direction in self.directions)


def reconcile(a: Path, b: Path) -> Reconciliation:
    """Compare two ledgers, each of which must be in its peer's state folder.

    Raises:
        StateError: A ledger cannot be read, its owner is unknown, or both belong to the same peer.
    """
    peer_a = _require_owner(a)
    peer_b = _require_owner(b)
    if peer_a == peer_b:
        raise StateError(f"{a} and {b} are of the same peer, {peer_a}")

    # The peers may still be running. A frame enters its sender's ledger before it can be countersigned, so reading
    # the receipts first ensures that none of them is newer than the ledger that it is compared with.
    faults: list[str] = []
    receipts_for_a = _read_receipts(a.parent, b.parent, peer_a, peer_b, faults)
    receipts_for_b = _read_receipts(b.parent, a.parent, peer_b, peer_a, faults)
    directions = (
        _compare(a, peer_a, peer_b, receipts_for_a, faults),
        _compare(b, peer_b, peer_a, receipts_for_b, faults),
    )

    agrees = not faults and not any(direction.sent_only_frames or direction.frames_in_gaps for direction in directions)
    return Reconciliation(agrees, directions, tuple(faults))


def _compare(
    ledger: Path, sender: PeerId, receiver: PeerId, receipts: Sequence[FrameReceipt], faults: list[str]
) -> Direction:
    """Match the receiver's receipts with the sender's ledger, and append any contradictions to `faults`."""
    sent = [entry for entry in read_entries(ledger) if entry.peer == receiver]
    # Equal frames share a digest. Each list is in reverse order, so that `pop` matches the oldest entry first.
    unmatched: dict[str, list[Entry]] = defaultdict(list)
    for entry in reversed(sent):
        unmatched[entry.digest].append(entry)

    agreed: list[Entry] = []
    received_only = 0
    # These come last, so that a lost frame does not take the entry of an equal one that a later receipt lists.
    over_gaps = receipts_over_gaps(gaps_among(read_entries(ledger)), receipts)
    frames_in_gaps = 0
    for receipt in sorted(receipts, key=lambda receipt: receipt.number in over_gaps):
        matched: list[Entry] = []
        missing = 0
        for digest in receipt.frames:
            if unmatched[digest]:
                matched.append(unmatched[digest].pop())
            else:
                missing += 1
        agreed += matched
        received_only += missing

        matched_bytes = sum(entry.bytes for entry in matched)
        if missing and receipt.number in over_gaps:
            frames_in_gaps += missing
        elif missing:
            faults.append(
                f"{receiver} has countersigned {missing} frames (receipt {receipt.number}) that the ledger of "
                f"{sender} does not have"
            )
        elif matched_bytes != receipt.bytes:
            faults.append(
                f"receipt {receipt.number} of {receiver} is over {receipt.bytes} bytes, the ledger of {sender} "
                f"says {matched_bytes} for the same frames"
            )

    sent_only = sorted(chain.from_iterable(unmatched.values()), key=lambda entry: entry.n)
    return Direction(
        sender=sender,
        receiver=receiver,
        receipts=len(receipts),
        agreed_frames=len(agreed),
        agreed_bytes=sum(entry.bytes for entry in agreed),
        sent_only_frames=len(sent_only),
        sent_only_bytes=sum(entry.bytes for entry in sent_only),
        sent_only_by_kind=dict(Counter(entry.kind.value for entry in sent_only)),
        sent_only_entries=tuple(entry.n for entry in sent_only[:_MAX_LISTED_ENTRIES]),
        received_only_frames=received_only,
        frames_in_gaps=frames_in_gaps,
    )


def _read_receipts(
    sender_folder: Path, receiver_folder: Path, sender: PeerId, receiver: PeerId, faults: list[str]
) -> list[FrameReceipt]:
    """Return the receiver's receipts for the sender from both folders, in order. Invalid ones are added to `faults`."""
    paths = (
        sender_folder / RECEIPTS_NAME / "got" / f"{receiver}.jsonl",
        receiver_folder / RECEIPTS_NAME / "given" / f"{sender}.jsonl",
    )
    by_number: dict[int, FrameReceipt] = {}
    for path in paths:
        for signed in statements.read(path):
            try:
                receipt = FrameReceipt.read(signed)
            except ProtocolError as error:
                faults.append(f"{path}: {error}")
                continue

            if signed.author != receiver or receipt.sender != sender:
                faults.append(f"{path}: a receipt by {signed.author} for {receipt.sender}")
            elif receipt.number not in by_number:
                by_number[receipt.number] = receipt
            elif by_number[receipt.number] != receipt:
                faults.append(f"{receiver} has signed two different receipts with number {receipt.number}")
    return [by_number[number] for number in sorted(by_number)]


def _require_owner(ledger: Path) -> PeerId:
    owner = owner_of(ledger)
    if owner is None:
        raise StateError(
            f"no signed head beside {ledger} says whose it is: give the whole state folder, or, of a node that was in "
            "no round (a bootstrap node is in none), a copy of its folder that is named after its peer id"
        )
    return owner
