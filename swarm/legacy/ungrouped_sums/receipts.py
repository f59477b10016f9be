"""Hashes the masked frames between this peer and each other one, for the receipts of a secure sum without groups.

An owner signs a *receipt* once it has added all of a sender's parts to its sums, and the sender compares the digest in
it with that of what it has sent. In groups, parts are signed and owners report to a coordinator instead.
"""

import blake3

from swarm.net.transport import Buffer
from swarm.reduce.plan import ReducePlan


class ReceiptDigests:
    """The running hashes of one peer in one attempt. Threads may use it at once, but only for different peers."""

    def __init__(self, plan: ReducePlan, chunks: int, index: int) -> None:
        self._plan = plan
        self._chunks = chunks
        self._index = index
        self._sent: dict[int, blake3.blake3] = {}
        self._received: dict[int, tuple[blake3.blake3, int]] = {}
        """For each sender, the hash of its frames so far, and the number of those still to come."""

    def note_sent(self, owner: int, chunk: int, data: Buffer) -> None:
        """Hash a frame that goes to an owner."""
        _update(self._sent.setdefault(owner, blake3.blake3()), chunk, data)

    def digest_of_sent(self, owner: int) -> bytes | None:
        """Return the digest that an owner's receipt must have, or None if this peer has sent it nothing."""
        hasher = self._sent.get(owner)
        return None if hasher is None else hasher.digest()

    def note_received(self, sender: int, chunk: int, data: Buffer) -> bytes | None:
        """Hash a sender's frame. Return the digest for its receipt if this was its last one."""
        if sender not in self._received:
            owners = [self._plan.upstream(sender, chunk, frozenset()) for chunk in range(self._chunks)]
            self._received[sender] = blake3.blake3(), owners.count(self._index)

        hasher, remaining = self._received[sender]
        _update(hasher, chunk, data)
        remaining -= 1
        self._received[sender] = hasher, remaining
        return hasher.digest() if remaining == 0 else None


def _update(hasher: blake3.blake3, chunk: int, data: Buffer) -> None:
    hasher.update(chunk.to_bytes(8, "little"))
    hasher.update(data)
