"""Receipts: each round, a peer countersigns the frames that arrived from each other peer.

    STATE/receipts/given/<peer id>.jsonl    receipts that this peer has signed, saved before they are sent
    STATE/receipts/got/<peer id>.jsonl      receipts that other peers have signed for this one
    STATE/receipts/got/<peer id>.count      how many frames those count, up to a byte of that file; only a cache

Frames arrive in another order than they were sent, and a cut stream loses some. So a receipt lists digests instead of
chaining them. `tapestry audit reconcile` matches them with the sender's ledger entry by entry.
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
from swarm.sovereignty.signed import MAX_RECEIPT_FRAMES, Receipt, Signed

Buffer = bytes | bytearray | memoryview
MAX_SENDERS = 4096
"""Peers whose frames wait at once."""
MAX_WAITING_FRAMES = 16 * MAX_RECEIPT_FRAMES
"""Of one peer. Frames beyond these are never countersigned."""
MAX_TOTAL_WAITING_FRAMES = 4 * MAX_WAITING_FRAMES
"""Of all peers together: about 20 MB."""
_DIGEST_BYTES = 32
RECEIPTS_NAME = "receipts"
MAX_RECEIPTS_PER_FRAME = 16
"""Receipts in one frame."""
MAX_UNSENT_PEERS = 256
"""Peers whose untaken receipts are kept in memory."""
_COUNT_EVERY = 32
"""Receipts of one peer between two writes of their count. After a start, only those since are read."""


@dataclass
class _Waiting:
    """Frames of one sender, in the order they came: 40 bytes each, since there may be many."""

    digests: bytearray = field(default_factory=bytearray)
    sizes: "array[int]" = field(default_factory=lambda: array("Q"))


class FrameInbox:
    """The frames that arrived and are not yet on a receipt, by sender.

    The notes are kept in memory, so a crash loses them. Their number is limited for each sender and for all together.
    To make room, those of the sender that has been silent for longest are dropped. Their frames are never
    countersigned, as the sender can see from its own ledger.
    """

    def __init__(self) -> None:
        self._senders: OrderedDict[PeerId, _Waiting] = OrderedDict()
        """The sender that was heard last comes last."""
        self._waiting = 0

    def note(self, sender: PeerId, payload: Buffer, digest: bytes = b"") -> None:
        """Notes a frame that arrived from `sender`. The caller may know its digest already."""
        waiting = self._senders.get(sender)
        if waiting is None:
            if len(self._senders) >= MAX_SENDERS:
                self._forget_oldest()
            waiting = self._senders[sender] = _Waiting()
        self._senders.move_to_end(sender)
        if len(waiting.sizes) >= MAX_WAITING_FRAMES:
            return
        waiting.digests += digest or blake3(payload).digest()
        waiting.sizes.append(len(payload))
        self._waiting += 1
        if self._waiting > MAX_TOTAL_WAITING_FRAMES:
            self._forget_oldest()

    def take(self, sender: PeerId) -> list[tuple[bytes, int]]:
        """Takes out the oldest frames of one sender, as (digest, bytes): at most as many as fit on a receipt."""
        waiting = self._senders.get(sender)
        if waiting is None:
            return []
        sizes = waiting.sizes[:MAX_RECEIPT_FRAMES].tolist()
        digests = bytes(waiting.digests[: len(sizes) * _DIGEST_BYTES])
        del waiting.digests[: len(digests)]
        del waiting.sizes[: len(sizes)]
        self._waiting -= len(sizes)
        if not waiting.sizes:
            del self._senders[sender]
        return [(digests[n * _DIGEST_BYTES : (n + 1) * _DIGEST_BYTES], size) for n, size in enumerate(sizes)]

    @property
    def senders(self) -> list[PeerId]:
        """Peers whose frames wait."""
        return list(self._senders)

    def _forget_oldest(self) -> None:
        _, waiting = self._senders.popitem(last=False)
        self._waiting -= len(waiting.sizes)


@dataclass
class _Count:
    """Sums up the receipts of one peer that countersigns."""

    newest: int = 0
    """The highest number."""
    frames: int = 0
    unsaved: int = 0
    """Receipts that the count on disk lacks."""

    def add(self, receipt: Receipt) -> None:
        self.newest = max(self.newest, receipt.number)
        self.frames += len(receipt.frames)
        self.unsaved += 1


class Receipts:
    """Receipts given and got by one peer."""

    def __init__(self, folder: Path, identity: Identity, run_id: str) -> None:
        """Makes the folders. Raises StateError."""
        self._given, self._got = folder / RECEIPTS_NAME / "given", folder / RECEIPTS_NAME / "got"
        self._identity = identity
        self._run_id = run_id
        self._numbers: dict[PeerId, int] = {}
        self._unsent: OrderedDict[PeerId, list[Signed]] = OrderedDict()
        """Receipts that their peers have not taken. Beyond `MAX_UNSENT_PEERS` the oldest stay only in the files."""
        self._counted: dict[PeerId, _Count] = {}
        with disk_errors(folder / RECEIPTS_NAME):
            for path in (self._given, self._got):
                path.mkdir(parents=True, exist_ok=True)

    def countersign(self, inbox: FrameInbox, sender: PeerId, at: float) -> tuple[Signed, ...]:
        """Signs receipts for the frames in the inbox; returns all that `sender` has not taken. Raises StateError."""
        unsent = self._unsent.get(sender, [])
        fresh: list[Signed] = []
        while len(unsent) + len(fresh) < MAX_RECEIPTS_PER_FRAME and (frames := inbox.take(sender)):
            if sender not in self._numbers:
                given = statements.newest_first(self._given / f"{sender}.jsonl", Receipt.read)
                self._numbers[sender] = next((receipt.number for _, receipt in given), 0)
            self._numbers[sender] += 1
            digests = b"".join(digest for digest, _ in frames)
            total = sum(size_bytes for _, size_bytes in frames)
            receipt = Receipt(self._run_id, sender, self._numbers[sender], total, digests, at)
            fresh.append(receipt.sign(self._identity))
        if fresh:
            statements.append(self._given / f"{sender}.jsonl", fresh)
            self._unsent[sender] = unsent = [*unsent, *fresh]
            self._unsent.move_to_end(sender)
            if len(self._unsent) > MAX_UNSENT_PEERS:
                self._unsent.popitem(last=False)
        return tuple(unsent)

    def mark_delivered(self, sender: PeerId) -> None:
        """Notes that `sender` has taken its receipts."""
        self._unsent.pop(sender, None)

    def keep(self, signed: Signed, most_frames: int) -> None:
        """Saves a receipt of another peer, to which this peer has sent at most `most_frames`.

        Raises:
            ProtocolError: the receipt is not for this peer, or counts more frames than were sent.
            StateError: the disk refuses.
        """
        receipt = Receipt.read(signed)
        if (receipt.sender, receipt.run_id) != (self._identity.peer_id, self._run_id):
            raise ProtocolError("a receipt for another peer or another run")
        path = self._got / f"{signed.author}.jsonl"
        if signed.author not in self._counted:
            self._counted[signed.author] = _read_count(path)
        count = self._counted[signed.author]
        if receipt.number <= count.newest:
            return  # it was sent twice, because the answer was lost
        if count.frames + len(receipt.frames) > most_frames:
            raise ProtocolError("receipts for more frames than were sent")
        statements.append(path, [signed])
        count.add(receipt)
        if count.unsaved >= _COUNT_EVERY:
            count.unsaved = 0
            with suppress(OSError):
                path.with_suffix(".count").write_text(f"{path.stat().st_size} {count.newest} {count.frames}\n")


def _read_count(path: Path) -> _Count:
    """Counts the receipts in a file, from the saved count on. Raises StateError."""
    offset, count = 0, _Count()
    with suppress(OSError, ValueError):
        text = path.with_suffix(".count").read_text()
        counted_bytes, newest, frames = map(int, text.split())
        # A power cut may tear the count, or take the end of the receipts.
        if text.endswith("\n") and 0 <= counted_bytes <= statements.size_bytes(path):
            offset, count = counted_bytes, _Count(newest, frames)
    for _, receipt in statements.read_verified(path, Receipt.read, offset):
        count.add(receipt)
    return count
