"""Stores the signed tree heads of other peers' ledgers, as evidence in case one of them rewrites its ledger.

A tree head states a ledger's size and Merkle root, and a peer that keeps another's heads is its *notary*. The folder on
disk is called `witness`:

    STATE/witness/<peer id>.jsonl            heads that were each proven to extend the previous one, newest last
    STATE/witness/<peer id>.unproven.jsonl   heads whose author left before it had proven them
    STATE/witness/<peer id>.fork.jsonl       pairs of heads that cannot come from one ledger, the known one first
    STATE/witness/<peer id>.gap.jsonl        such pairs whose author has declared the first one lost (`gaps.py`)

`tapestry audit verify --notary` checks a ledger against these files. Their size is limited: the oldest proven and
unproven heads are dropped, whereas the other two files keep their first pairs.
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
    """Return why two heads cannot come from one ledger, or None if the consistency proof shows that they do."""
    old, new = sorted((known, shown), key=lambda head: head.size)
    if is_extension(old.size, old.root, new.size, new.root, proof):
        return None
    if old.size == new.size:
        return f"two heads over {old.size} entries with different roots"
    return f"no proof that its first {old.size} of {new.size} entries are the ones it had signed"


class Notary:
    """This peer's store of other peers' tree heads. Methods that use the disk raise `StateError` if it fails."""

    def __init__(self, folder: Path) -> None:
        """Create the store in the state folder `folder`, and load each peer's newest proven head."""
        self._folder = folder / NOTARY_FOLDER
        self._newest_heads: dict[PeerId, tuple[Signed, TreeHead]] = {}
        self._line_counts: dict[Path, int] = {}

        with disk_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            proven_files = [path for path in self._folder.glob("*.jsonl") if "." not in path.stem]
        for path in proven_files:
            for signed, head in statements.newest_first(path, TreeHead.read):
                if signed.author == path.stem:
                    self._newest_heads[signed.author] = (signed, head)
                    break

    def known(self, peer: PeerId) -> TreeHead | None:
        """Return a peer's newest proven head, if there is one."""
        if peer not in self._newest_heads:
            return None
        _, head = self._newest_heads[peer]
        return head

    def known_signed(self, peer: PeerId) -> Signed | None:
        """Return the same head as `known`, with its signature."""
        if peer not in self._newest_heads:
            return None
        signed, _ = self._newest_heads[peer]
        return signed

    def has_room(self, peer: PeerId) -> bool:
        """Return whether this peer's heads can be kept without exceeding the limit on the number of peers."""
        return peer in self._newest_heads or len(self._newest_heads) < MAX_NOTARISED_PEERS

    def keep(self, signed: Signed, head: TreeHead) -> None:
        """Save a head if it is newer than the known one. The caller must have checked that the two are consistent."""
        known = self.known(signed.author)
        if known is None or head.size > known.size:
            self._append(self._folder / f"{signed.author}.jsonl", signed)
            self._newest_heads[signed.author] = (signed, head)

    def keep_unproven(self, signed: Signed) -> None:
        """Save a head whose author left before it had proven it."""
        self._append(self._folder / f"{signed.author}.unproven.jsonl", signed)

    def keep_fork(self, shown: Signed) -> bool:
        """Save a head together with the known one that it contradicts, and return whether this is the first fork."""
        path = self._folder / f"{shown.author}.fork.jsonl"
        line_count = statements.count(path)
        if line_count < MAX_FORK_LINES:
            known, _ = self._newest_heads[shown.author]
            statements.append(path, [known, shown])
        return line_count == 0

    def keep_after_gap(self, shown: Signed, head: TreeHead) -> bool:
        """Save the known head as a lost one, and continue from `shown`. Return False if no more gaps can be kept."""
        path = self._folder / f"{shown.author}.gap.jsonl"
        if statements.count(path) >= MAX_FORK_LINES:
            return False
        lost, _ = self._newest_heads[shown.author]
        statements.append(path, [lost, shown])
        self._append(self._folder / f"{shown.author}.jsonl", shown)
        self._newest_heads[shown.author] = (shown, head)
        return True

    def _append(self, path: Path, signed: Signed) -> None:
        """Append a head to a file, and drop the oldest heads once the file has twice as many as are kept."""
        if path not in self._line_counts:
            self._line_counts[path] = statements.count(path)
        statements.append(path, [signed])
        self._line_counts[path] += 1

        if self._line_counts[path] > 2 * KEPT_HEADS:
            statements.replace(path, list(statements.read(path))[-KEPT_HEADS:])
            self._line_counts[path] = KEPT_HEADS
