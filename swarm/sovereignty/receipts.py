"""Receipts, with which a peer confirms once a round which messages (frames) it has received from each other peer.

    STATE/receipts/given/<peer id>.jsonl    receipts that this peer has signed, saved before they are sent
    STATE/receipts/got/<peer id>.jsonl      receipts that other peers have signed for this one
    STATE/receipts/got/<peer id>.count      a cache of how many frames those cover, up to an offset in that file

Frames may arrive out of order, and a broken stream loses some, so a receipt lists their digests instead of chaining
them. `tapestry audit reconcile` matches these with the sender's ledger, entry by entry.
"""

from array import array
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from swarm.errors import ProtocolError, disk_errors
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import statements
from swarm.sovereignty.signed import MAX_RECEIPT_FRAMES, FrameReceipt, Signed

Buffer = bytes | bytearray | memoryview
RECEIPTS_NAME = "receipts"
MAX_SENDERS = 4096
"""The number of peers whose frames can wait for a receipt at the same time."""
MAX_WAITING_FRAMES = 16 * MAX_RECEIPT_FRAMES
"""The number of frames from one peer that can wait. Further frames are never countersigned."""
MAX_TOTAL_WAITING_FRAMES = 4 * MAX_WAITING_FRAMES
"""The same limit for all peers together, which takes about 20 MB."""
MAX_RECEIPTS_PER_FRAME = 16
"""How many receipts one frame delivers. Conversely, `MAX_RECEIPT_FRAMES` is how many frames one receipt lists."""
MAX_UNSENT_PEERS = 256
"""The number of peers whose undelivered receipts are kept in memory."""
_DIGEST_BYTES = 32
_COUNT_EVERY = 32
"""A peer's `.count` file is rewritten after this many receipts. After a restart, only later receipts are read."""


@dataclass
class _WaitingFrames:
    """One sender's frames in order of arrival, packed into 40 bytes each because there may be many."""

    digests: bytearray = field(default_factory=bytearray)
    sizes: array[int] = field(default_factory=lambda: array("Q"))


class FrameInbox:
    """The digests and sizes of the frames that have arrived and are not on a receipt yet, by sender.

    They are kept in memory, so a crash loses them. Their number is limited for each sender and in total. When space
    runs out, the frames of the sender that has been silent for longest are dropped. Those are never countersigned,
    which the sender can see from its own ledger.
    """

    def __init__(self) -> None:
        self._senders: OrderedDict[PeerId, _WaitingFrames] = OrderedDict()
        """Ordered by the time of each sender's latest frame, oldest first."""
        self._total_frames = 0

    def note(self, sender: PeerId, payload: Buffer, digest: bytes = b"") -> None:
        """Add a frame that has arrived from `sender`. A caller that already has its digest can pass it."""
        waiting = self._senders.get(sender)
        if waiting is None:
            if len(self._senders) >= MAX_SENDERS:
                self._forget_oldest()
            waiting = _WaitingFrames()
            self._senders[sender] = waiting
        self._senders.move_to_end(sender)
        if len(waiting.sizes) >= MAX_WAITING_FRAMES:
            return

        if not digest:
            digest = blake3(payload).digest()
        waiting.digests += digest
        waiting.sizes.append(len(payload))
        self._total_frames += 1
        if self._total_frames > MAX_TOTAL_WAITING_FRAMES:
            self._forget_oldest()

    def take(self, sender: PeerId) -> list[tuple[bytes, int]]:
        """Remove as many of a sender's oldest frames as fit on one receipt, and return their digests and sizes."""
        waiting = self._senders.get(sender)
        if waiting is None:
            return []

        sizes = waiting.sizes[:MAX_RECEIPT_FRAMES].tolist()
        packed = bytes(waiting.digests[: len(sizes) * _DIGEST_BYTES])
        del waiting.digests[: len(packed)]
        del waiting.sizes[: len(sizes)]
        self._total_frames -= len(sizes)
        if not waiting.sizes:
            del self._senders[sender]

        return [(packed[i * _DIGEST_BYTES : (i + 1) * _DIGEST_BYTES], size) for i, size in enumerate(sizes)]

    @property
    def senders(self) -> list[PeerId]:
        """The peers that have frames waiting."""
        return list(self._senders)

    def _forget_oldest(self) -> None:
        _, waiting = self._senders.popitem(last=False)
        self._total_frames -= len(waiting.sizes)


@dataclass
class _ReceiptTally:
    """A summary of the receipts that one other peer has signed for this one."""

    newest: int = 0
    """The highest receipt number."""
    frames: int = 0
    unsaved: int = 0
    """The number of receipts that the `.count` file does not include yet."""

    def add(self, receipt: FrameReceipt) -> None:
        self.newest = max(self.newest, receipt.number)
        self.frames += len(receipt.frames)
        self.unsaved += 1


class Receipts:
    """The receipts that one peer has signed and received. Methods that use the disk raise `StateError` if it fails."""

    def __init__(self, folder: Path, identity: Identity, run_id: str) -> None:
        """Create the receipt folders in the state folder `folder`: "given" for issued ones, "got" for received ones."""
        self._issued_folder = folder / RECEIPTS_NAME / "given"
        self._received_folder = folder / RECEIPTS_NAME / "got"
        self._identity = identity
        self._run_id = run_id
        self._last_numbers: dict[PeerId, int] = {}
        """The number of the last receipt that this peer has signed for each sender."""
        self.min_number = 1
        """The lowest number for a new receipt. It is raised to skip numbers that lost receipts may have used."""
        self._unsent: OrderedDict[PeerId, list[Signed]] = OrderedDict()
        """Receipts that were not delivered yet. Beyond `MAX_UNSENT_PEERS`, the oldest remain only in the files."""
        self._tallies: dict[PeerId, _ReceiptTally] = {}

        with disk_errors(folder / RECEIPTS_NAME):
            for path in (self._issued_folder, self._received_folder):
                path.mkdir(parents=True, exist_ok=True)

    def countersign(self, inbox: FrameInbox, sender: PeerId, at: float) -> tuple[Signed, ...]:
        """Sign and save receipts for a sender's frames in the inbox, and return all its undelivered receipts."""
        unsent = self._unsent.get(sender, [])
        new_receipts: list[Signed] = []
        while len(unsent) + len(new_receipts) < MAX_RECEIPTS_PER_FRAME:
            frames = inbox.take(sender)
            if not frames:
                break
            digests = b"".join(digest for digest, _ in frames)
            total_bytes = sum(size_bytes for _, size_bytes in frames)
            receipt = FrameReceipt(self._run_id, sender, self._next_number(sender), total_bytes, digests, at)
            new_receipts.append(receipt.sign(self._identity))

        if new_receipts:
            # Saving them before they are sent keeps a restarted peer from signing another receipt with the same number.
            statements.append(self._issued_folder / f"{sender}.jsonl", new_receipts)
            unsent = [*unsent, *new_receipts]
            self._unsent[sender] = unsent
            self._unsent.move_to_end(sender)
            if len(self._unsent) > MAX_UNSENT_PEERS:
                self._unsent.popitem(last=False)
        return tuple(unsent)

    def _next_number(self, sender: PeerId) -> int:
        """Allocate the number of the next receipt for a sender, continuing from the newest one on disk."""
        if sender not in self._last_numbers:
            last_number = 0
            for _, receipt in statements.newest_first(self._issued_folder / f"{sender}.jsonl", FrameReceipt.read):
                last_number = receipt.number
                break  # Only the newest receipt is needed, and there may be none.
            self._last_numbers[sender] = last_number
        self._last_numbers[sender] = max(self._last_numbers[sender] + 1, self.min_number)
        return self._last_numbers[sender]

    def mark_delivered(self, sender: PeerId) -> None:
        """Note that `sender` has received its receipts, so that they are not sent again."""
        self._unsent.pop(sender, None)

    def keep(self, signed: Signed, max_frames: int) -> None:
        """Verify and save a receipt that another peer has signed for this one.

        Args:
            max_frames: An upper bound on the number of frames that this peer has ever sent to the receipt's author.

        Raises:
            ProtocolError: The receipt is not for this peer, or counts more frames than were sent.
        """
        receipt = FrameReceipt.read(signed)
        # A receipt's `sender` is the peer that sent the frames in it. Its author is the peer that received them.
        if receipt.sender != self._identity.peer_id or receipt.run_id != self._run_id:
            raise ProtocolError("a receipt for another peer or another run")

        path = self._received_folder / f"{signed.author}.jsonl"
        if signed.author not in self._tallies:
            self._tallies[signed.author] = _read_tally(path)
        tally = self._tallies[signed.author]
        if receipt.number <= tally.newest:
            return  # The receipt was sent twice, because the answer was lost.
        # This bound keeps another peer from filling the disk with invented receipts.
        if tally.frames + len(receipt.frames) > max_frames:
            raise ProtocolError("receipts for more frames than were sent")

        statements.append(path, [signed])
        tally.add(receipt)
        if tally.unsaved >= _COUNT_EVERY:
            tally.unsaved = 0
            with suppress(OSError):
                path.with_suffix(".count").write_text(
                    f"{path.stat().st_size} {tally.newest} {tally.frames}\n", encoding="utf-8"
                )


def _read_tally(path: Path) -> _ReceiptTally:
    """Tally the receipts in a file, starting from its `.count` cache if that is usable."""
    offset = 0
    tally = _ReceiptTally()
    with suppress(OSError, ValueError):
        text = path.with_suffix(".count").read_text(encoding="utf-8")
        counted_bytes, newest, frames = map(int, text.split())
        # A power cut may have torn the cache, or lost the end of the receipts that it counts.
        if text.endswith("\n") and 0 <= counted_bytes <= statements.size_bytes(path):
            offset = counted_bytes
            tally = _ReceiptTally(newest, frames)

    for _, receipt in statements.read_verified(path, FrameReceipt.read, offset):
        tally.add(receipt)
    return tally
