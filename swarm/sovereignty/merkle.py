"""The Merkle tree of RFC 9162, section 2.1: SHA-256 roots, inclusion proofs and consistency proofs for the ledger.

The node (level, index) is the hash of the complete subtree of 2**level leaves that starts at leaf index * 2**level.
Complete nodes never change as a log grows, so the same nodes serve for every earlier size of the tree. Creating a proof
reads O(log n) nodes through a function that the caller supplies, and verifying one reads none.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence

HASH_BYTES = 32
EMPTY_ROOT = hashlib.sha256(b"").digest()

ReadNode = Callable[[int, int], bytes]
"""A function that returns the hash of a complete node, given its level and index."""


def leaf_hash(event: bytes) -> bytes:
    """Return the hash of one log entry."""
    return hashlib.sha256(b"\x00" + event).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of an inner node. Its prefix differs from a leaf's, so that neither can pass for the other."""
    return hashlib.sha256(b"\x01" + left + right).digest()


class Frontier:
    """The right edge of a growing tree, which suffices to append leaves and compute the root in O(log n) memory.

    A tree consists of one complete subtree for each set bit of its size. The hashes of those are its *peaks*.
    """

    def __init__(self, size: int = 0, peaks: Sequence[bytes] = ()) -> None:
        """Start from a tree of `size` leaves with these peaks, largest first."""
        assert size.bit_count() == len(peaks), (size, len(peaks))
        self.size = size
        self._peaks = list(peaks)

    def append(self, leaf: bytes) -> list[bytes]:
        """Add a leaf hash, and return the nodes that it completes, from the leaf upwards."""
        completed = [leaf]
        # As with the carry of a binary increment, each trailing one in the size merges two subtrees of equal height.
        size = self.size
        while size & 1:
            completed.append(node_hash(self._peaks.pop(), completed[-1]))
            size >>= 1
        self._peaks.append(completed[-1])
        self.size += 1
        return completed

    def root(self) -> bytes:
        """Return the root of the tree at its current size."""
        if not self._peaks:
            return EMPTY_ROOT
        *larger_peaks, root = self._peaks
        for peak in reversed(larger_peaks):
            root = node_hash(peak, root)
        return root


class InMemoryTree:
    """All complete nodes of a log that is small enough to fit in memory."""

    def __init__(self, leaves: Sequence[bytes]) -> None:
        level = list(leaves)
        self._levels = [level]
        while len(level) > 1:
            level = [node_hash(left, right) for left, right in zip(level[::2], level[1::2], strict=False)]
            self._levels.append(level)

    def node(self, level: int, index: int) -> bytes:
        """Return the hash of a complete node."""
        return self._levels[level][index]


def peaks_of(node: ReadNode, size: int) -> list[bytes]:
    """Return the hashes of the complete subtrees that make up a tree of `size` leaves, largest first."""
    peaks: list[bytes] = []
    for level in reversed(range(size.bit_length())):
        nodes_in_level = size >> level
        if nodes_in_level & 1:
            peaks.append(node(level, nodes_in_level - 1))
    return peaks


def root_of(node: ReadNode, size: int) -> bytes:
    """Return the root of the first `size` leaves."""
    return Frontier(size, peaks_of(node, size)).root()


def roots_at(leaves: Iterable[bytes], sizes: Iterable[int]) -> dict[int, bytes]:
    """Return the root that a log had at each of `sizes`. Sizes beyond its end are left out."""
    wanted_sizes = set(sizes)
    roots = {0: EMPTY_ROOT} if 0 in wanted_sizes else {}
    frontier = Frontier()
    for leaf in leaves:
        frontier.append(leaf)
        if frontier.size in wanted_sizes:
            roots[frontier.size] = frontier.root()
    return roots


def inclusion_proof(node: ReadNode, index: int, size: int) -> list[bytes]:
    """Return the proof that a leaf is in the tree of `size` leaves: PATH(index, D[size]) of section 2.1.3.1."""
    assert 0 <= index < size, (index, size)
    # Descend from the root to the leaf, and collect the sibling at each level.
    start = 0
    stop = size
    path: list[bytes] = []
    while stop - start > 1:
        middle = start + _left_width(stop - start)
        if index < middle:
            path.append(_subtree_hash(node, middle, stop))
            stop = middle
        else:
            path.append(_subtree_hash(node, start, middle))
            start = middle
    return path[::-1]


def consistency_proof(node: ReadNode, old_size: int, new_size: int) -> list[bytes]:
    """Return the proof that the old tree is a prefix of the new one: PROOF(old_size, D[new_size]) of section 2.1.4.1.

    The proof is empty if the sizes are equal or the old tree is empty.
    """
    assert 0 <= old_size <= new_size, (old_size, new_size)
    if old_size in (0, new_size):
        return []

    # Descend to the subtree that ends where the old tree ends, and collect the sibling at each level.
    start = 0
    stop = new_size
    proof: list[bytes] = []
    while old_size != stop:
        middle = start + _left_width(stop - start)
        if old_size <= middle:
            proof.append(_subtree_hash(node, middle, stop))
            stop = middle
        else:
            proof.append(_subtree_hash(node, start, middle))
            start = middle

    # If that subtree is the whole old tree, the verifier already knows its hash.
    if start > 0:
        proof.append(_subtree_hash(node, start, stop))
    return proof[::-1]


def includes(leaf: bytes, index: int, size: int, root: bytes, path: Sequence[bytes]) -> bool:
    """Return whether `path` proves that `leaf` is entry `index` of the tree with this size and root (2.1.3.2)."""
    if not 0 <= index < size:
        return False

    # The indices of the current node and of the last node in its level, which the RFC calls fn and sn.
    position = index
    last = size - 1
    computed_root = leaf
    for sibling in path:
        if last == 0:
            return False
        if position & 1 or position == last:
            computed_root = node_hash(sibling, computed_root)
            position, last = _climb_left_children(position, last)
        else:
            computed_root = node_hash(computed_root, sibling)
        position >>= 1
        last >>= 1
    return last == 0 and computed_root == root


def is_extension(old_size: int, old_root: bytes, new_size: int, new_root: bytes, proof: Sequence[bytes]) -> bool:
    """Return whether `proof` proves that the old tree is a prefix of the new one (section 2.1.4.2)."""
    if not 0 <= old_size <= new_size:
        return False
    if old_size == new_size:
        return old_root == new_root and not proof
    if old_size == 0:
        return old_root == EMPTY_ROOT and not proof

    path = list(proof)
    if _is_power_of_two(old_size):
        path.insert(0, old_root)
    if not path:
        return False

    # Start at the old tree's last complete subtree, and recompute both roots from the same path.
    position = old_size - 1
    last = new_size - 1
    while position & 1:
        position >>= 1
        last >>= 1
    computed_old = path[0]
    computed_new = path[0]
    for sibling in path[1:]:
        if last == 0:
            return False
        if position & 1 or position == last:
            computed_old = node_hash(sibling, computed_old)
            computed_new = node_hash(sibling, computed_new)
            position, last = _climb_left_children(position, last)
        else:
            computed_new = node_hash(computed_new, sibling)
        position >>= 1
        last >>= 1
    return last == 0 and computed_old == old_root and computed_new == new_root


def _climb_left_children(position: int, last: int) -> tuple[int, int]:
    """Move up the right edge of the tree, past the levels at which the node is a left child without a sibling."""
    while position > 0 and not position & 1:
        position >>= 1
        last >>= 1
    return position, last


def _subtree_hash(node: ReadNode, start: int, stop: int) -> bytes:
    """Return the hash over the leaves [start, stop), which must be a subtree of the log at some size."""
    width = stop - start
    if _is_power_of_two(width):
        level = width.bit_length() - 1
        return node(level, start >> level)
    middle = start + _left_width(width)
    return node_hash(_subtree_hash(node, start, middle), _subtree_hash(node, middle, stop))


def _left_width(width: int) -> int:
    """Return the number of leaves in a subtree's left half, which is the largest power of two below `width`."""
    return 1 << ((width - 1).bit_length() - 1)


def _is_power_of_two(number: int) -> bool:
    return number & (number - 1) == 0
