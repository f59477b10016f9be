"""Keeps other peers' tree heads, as evidence against a peer that rewrites its own ledger.

    STATE/witness/<peer id>.jsonl            heads each proven to continue the one before, the newest last
    STATE/witness/<peer id>.unproven.jsonl   heads whose author left before it had proven them
    STATE/witness/<peer id>.fork.jsonl       pairs of heads that no single ledger can have: the known one, the one shown

All heads are signed by that peer, and kept for auditors (`tapestry audit verify --witness`). Their number is limited:
the oldest proven and unproven heads are dropped, and a fork's first pairs stay.
"""

from collections.abc import Sequence
from pathlib import Path

from swarm.errors import disk_errors
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import statements
from swarm.sovereignty.merkle import is_extension
from swarm.sovereignty.signed import Signed, TreeHead

NOTARY_FOLDER = "witness"
KEPT_HEADS = 64
MAX_FORK_LINES = 32
MAX_NOTARISED_PEERS = 4096


def describe_fork(known: TreeHead, shown: TreeHead, proof: Sequence[bytes]) -> str | None:
    """Why no single ledger can have both heads; None if a consistency proof shows that they are of one."""
    old, new = sorted((known, shown), key=lambda head: head.size)
    if is_extension(old.size, old.root, new.size, new.root, proof):
        return None
    if old.size == new.size:
        return f"two heads over {old.size} entries with different roots"
    return f"no proof that its first {old.size} of {new.size} entries are the ones it had signed"


class Notary:
    """The tree heads of other peers that this peer holds."""

    def __init__(self, folder: Path) -> None:
        """Makes the folder. Raises StateError."""
        self._folder = folder / NOTARY_FOLDER
        self._known: dict[PeerId, tuple[Signed, TreeHead]] = {}
        self._lines: dict[Path, int] = {}
        with disk_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            files = [path for path in self._folder.glob("*.jsonl") if path.stem.count(".") == 0]
        for path in files:
            for signed, head in statements.newest_first(path, TreeHead.read):
                if signed.author == path.stem:
                    self._known[signed.author] = signed, head
                    break

    def known(self, peer: PeerId) -> TreeHead | None:
        """The newest proven head of a peer."""
        found = self._known.get(peer)
        return None if found is None else found[1]

    def has_room(self, peer: PeerId) -> bool:
        return peer in self._known or len(self._known) < MAX_NOTARISED_PEERS

    def keep(self, signed: Signed, head: TreeHead) -> None:
        """Saves a head that continues the known one. Raises StateError."""
        known = self.known(signed.author)
        if known is None or head.size > known.size:
            self._append(self._folder / f"{signed.author}.jsonl", signed)
            self._known[signed.author] = signed, head

    def keep_unproven(self, signed: Signed) -> None:
        """Saves a head whose author left before it had proven it. Raises StateError."""
        self._append(self._folder / f"{signed.author}.unproven.jsonl", signed)

    def keep_fork(self, shown: Signed) -> bool:
        """Saves the known head and the one shown; returns whether it is the author's first fork. Raises StateError."""
        path = self._folder / f"{shown.author}.fork.jsonl"
        lines = statements.count(path)
        if lines < MAX_FORK_LINES:
            statements.append(path, [self._known[shown.author][0], shown])
        return not lines

    def _append(self, path: Path, signed: Signed) -> None:
        if path not in self._lines:
            self._lines[path] = statements.count(path)
        statements.append(path, [signed])
        self._lines[path] += 1
        if self._lines[path] > 2 * KEPT_HEADS:
            statements.replace(path, list(statements.read(path))[-KEPT_HEADS:])
            self._lines[path] = KEPT_HEADS
