"""Small ledgers, made as peers make them, for tests that then inspect or damage them.

A *ledger* has one line for each frame (message) that a peer sends. The peer signs *heads*, which are Merkle roots over
its entries so far, and other peers keep copies of those heads as *notaries*. A recipient *countersigns* the frames that
have arrived, which gives their sender a *receipt*.
"""

import asyncio
from pathlib import Path

from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import Notary
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.receipts import FrameInbox, Receipts
from swarm.sovereignty.signed import Signed, TreeHead

RUN_ID = "c" * 64
ADA = Identity.from_seed(bytes([150]) + bytes(31))
BO = Identity.from_seed(bytes([151]) + bytes(31))
CY = Identity.from_seed(bytes([152]) + bytes(31))
KINDS = (Kind.CONTROL, Kind.UPDATE, Kind.RESULT)
"""The frames that a peer sends have these kinds in turn."""


class PeerWithLedger:
    """One peer's state folder, with its ledger."""

    def __init__(self, folder: Path, identity: Identity) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self.identity = identity
        self.path = folder / "ledger.jsonl"
        self.notary = Notary(folder)
        self.receipts = Receipts(folder, identity, RUN_ID)
        self._sent = 0

    def send(self, peer: PeerId | str, frames: int) -> list[bytes]:
        """Record frames that all differ as sent to `peer`, and return their payloads."""
        payloads: list[bytes] = []
        with Ledger(self.path, lambda: 1_750_000_000.5 + self._sent) as ledger:
            for _ in range(frames):
                payloads.append(b"%d/" % self._sent + bytes(self._sent % 50))
                ledger.record(peer, KINDS[self._sent % 3], payloads[-1], f"permit/{self._sent}")
                self._sent += 1
        return payloads

    def sign(self, round_number: int = 1) -> Signed:
        """Sign a head over all entries so far, and return it."""
        with Ledger(self.path, lambda: 0.0) as ledger:
            heads = OwnHeads(self.folder, self.identity, RUN_ID, ledger)
            head = asyncio.run(heads.sign(round_number, 1_750_000_000.0))
        assert head is not None
        return head

    def notarise(self, head: Signed) -> None:
        """Keep a copy of another peer's head."""
        self.notary.keep(head, TreeHead.read(head))

    def countersign(self, sender: PeerId, payloads: list[bytes]) -> tuple[Signed, ...]:
        """Sign receipts for frames that have arrived, keep a copy, and return them for the sender."""
        inbox = FrameInbox()
        for payload in payloads:
            inbox.note(sender, payload)
        receipts = self.receipts.countersign(inbox, sender, 1_750_000_000.0)
        self.receipts.mark_delivered(sender)
        return receipts

    @property
    def lines(self) -> list[bytes]:
        return self.path.read_bytes().splitlines(keepends=True)

    def rewrite(self, lines: list[bytes]) -> None:
        self.path.write_bytes(b"".join(lines))


def forge_ledger(peer: PeerWithLedger, entries: int, changed: int) -> None:
    """Replace a ledger with a different one that is consistent in itself, as its owner could."""
    peer.path.unlink()
    peer.path.with_suffix(".tree").unlink(missing_ok=True)
    with Ledger(peer.path, lambda: 1_750_000_000.5) as ledger:
        for number in range(entries):
            payload = b"another" if number == changed else b"%d" % number
            ledger.record(BO.peer_id, Kind.CONTROL, payload, "permit")
