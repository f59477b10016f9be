"""Signs the tree head of a peer's own ledger once a round, and stores the signed heads beside the ledger.

    STATE/heads.jsonl    every head that this peer has signed, oldest first

A tree head states the ledger's size and Merkle root, and has nothing to do with the head of the chain of rounds. A new
one is signed only if the ledger extends the one under the previous head. Otherwise the two heads would be a fork, which
any peer that kept the previous head could prove.
"""

import math
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.sovereignty import statements
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.signed import Signed, TreeHead

HEADS_NAME = "heads.jsonl"
MAX_HEADS_PER_SEARCH = 256
"""The number of stored heads that one search verifies. Other peers can cause searches, which block the event loop."""


class OwnHeads:
    """The signer of one ledger's tree heads."""

    def __init__(self, folder: Path, identity: Identity, run_id: str, ledger: Ledger) -> None:
        """Load the head that this peer signed last in this run, and check the ledger against it.

        Raises:
            StateError: The file cannot be read, or the ledger does not match that head.
        """
        self._path = folder / HEADS_NAME
        self._identity = identity
        self._run_id = run_id
        self._ledger = ledger
        self.newest: Signed | None = None
        self.size = 0
        """The number of entries that the newest head covers."""
        self._known_sizes: set[int] = set()
        self._unsearched_heads = self.newest_first()
        self._searched_down_to = math.inf

        for signed, head in self.newest_first():
            if ledger.root(head.size) != head.root:
                raise StateError(
                    f"the ledger in {folder} is not the one whose first {head.size} entries this peer has signed: "
                    "put the signed one back, or begin with an empty state folder and a new identity"
                )
            self.newest = signed
            self.size = head.size
            break

    def newest_first(self) -> Iterator[tuple[Signed, TreeHead]]:
        """Yield the stored heads that this peer has signed in this run. Raises StateError."""
        for signed, head in statements.newest_first(self._path, TreeHead.read):
            if signed.author == self._identity.peer_id and head.run_id == self._run_id:
                yield signed, head

    def has_signed(self, size: int) -> bool:
        """Return whether a head of this size is known to be stored. Raises StateError.

        Each call continues the search where the last one stopped, so a very old head is found only after several.
        """
        if size < self._searched_down_to and size not in self._known_sizes:
            for _, head in islice(self._unsearched_heads, MAX_HEADS_PER_SEARCH):
                self._known_sizes.add(head.size)
                self._searched_down_to = head.size
                if head.size <= size:
                    break
        return size in self._known_sizes

    async def sign(self, round_number: int, at: float) -> Signed | None:
        """Return a signed head that covers everything recorded so far, or None if the ledger is empty.

        The ledger is synced to disk first, and a new head is saved before it is returned.

        Raises:
            StateError: The disk failed.
        """
        size = await self._ledger.grow()
        root = self._ledger.root(size)
        if root is None or size == self.size:
            return self.newest

        head = TreeHead(self._run_id, size, root, round_number, at).sign(self._identity)
        statements.append(self._path, [head])
        self.newest = head
        self.size = size
        self._known_sizes.add(size)
        return head
