"""RFC 9162 Merkle trees, checked against the recursive definition, and their proofs.

An *inclusion proof* shows that a leaf is in a tree, and a *consistency proof* that a tree extends a smaller one. A
`Frontier` computes a growing tree's root from only its *peaks*, the roots of its largest complete subtrees.
"""

import hashlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.sovereignty import merkle
from swarm.sovereignty.merkle import Frontier, InMemoryTree, consistency_proof, includes, inclusion_proof, is_extension
from tests.long import example_count

MAX_SIZE = 70
LEAVES = [merkle.leaf_hash(bytes([number])) for number in range(MAX_SIZE)]
TREE = InMemoryTree(LEAVES)

# The tree of RFC 6962 implementations' shared test vectors: these eight inputs, and the roots after each.
INPUTS = ["", "00", "10", "2021", "3031", "40414243", "5051525354555657", "606162636465666768696a6b6c6d6e6f"]
ROOTS = {
    1: "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
    2: "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
    8: "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
}


def reference_root(leaves: list[bytes]) -> bytes:
    """Compute a root exactly as section 2.1.1 of RFC 9162 defines it."""
    if not leaves:
        return hashlib.sha256(b"").digest()
    if len(leaves) == 1:
        return leaves[0]
    split = max(2**power for power in range(10) if 2**power < len(leaves))
    return hashlib.sha256(b"\x01" + reference_root(leaves[:split]) + reference_root(leaves[split:])).digest()


def corrupt(digest: bytes) -> bytes:
    return hashlib.sha256(digest).digest()


def test_roots_match_the_published_test_vectors() -> None:
    frontier = Frontier()

    for size, leaf_hex in enumerate(INPUTS, start=1):
        frontier.append(merkle.leaf_hash(bytes.fromhex(leaf_hex)))
        if size in ROOTS:
            assert frontier.root().hex() == ROOTS[size]


def test_every_root_computation_matches_the_definition() -> None:
    roots = merkle.roots_at(LEAVES, range(MAX_SIZE + 10))
    assert set(roots) == set(range(MAX_SIZE + 1)), "sizes beyond the last leaf have no root"

    frontier = Frontier()
    for size in range(MAX_SIZE + 1):
        expected = reference_root(LEAVES[:size])
        assert roots[size] == expected
        assert frontier.root() == expected
        assert merkle.root_of(TREE.node, size) == expected
        assert Frontier(size, merkle.peaks_of(TREE.node, size)).root() == expected

        if size < MAX_SIZE:
            completed_nodes = frontier.append(LEAVES[size])
            assert completed_nodes == [TREE.node(level, size >> level) for level in range(len(completed_nodes))]


def test_every_valid_proof_verifies() -> None:
    for size in range(1, MAX_SIZE + 1):
        root = reference_root(LEAVES[:size])
        for index in range(size):
            assert includes(LEAVES[index], index, size, root, inclusion_proof(TREE.node, index, size))
        for old_size in range(size + 1):
            proof = consistency_proof(TREE.node, old_size, size)
            assert len(proof) <= 2 * size.bit_length()
            assert is_extension(old_size, reference_root(LEAVES[:old_size]), size, root, proof)


@settings(max_examples=example_count(40))
@given(size=st.integers(2, MAX_SIZE), data=st.data())
def test_consistency_proof_does_not_verify_for_any_other_statement(size: int, data: st.DataObject) -> None:
    old_size = data.draw(st.integers(1, size - 1))
    root = reference_root(LEAVES[:size])
    old_root = reference_root(LEAVES[:old_size])
    proof = consistency_proof(TREE.node, old_size, size)

    # The proof is damaged, too short or too long.
    damaged = list(proof)
    position = data.draw(st.integers(0, len(proof) - 1))
    damaged[position] = corrupt(proof[position])
    for wrong_proof in (damaged, proof[:-1], [*proof, root]):
        assert not is_extension(old_size, old_root, size, root, wrong_proof)

    # The old root is wrong, or the two trees are swapped.
    assert not is_extension(old_size, corrupt(old_root), size, root, proof)
    assert not is_extension(size, root, old_size, old_root, proof)

    # The new tree has changed one of the old leaves.
    rewritten = list(LEAVES)
    rewritten[data.draw(st.integers(0, old_size - 1))] = merkle.leaf_hash(b"another history")
    rewritten_proof = consistency_proof(InMemoryTree(rewritten).node, old_size, size)
    assert not is_extension(old_size, old_root, size, reference_root(rewritten[:size]), rewritten_proof)


@settings(max_examples=example_count(40))
@given(size=st.integers(2, MAX_SIZE), data=st.data())
def test_inclusion_proof_does_not_verify_for_any_other_statement(size: int, data: st.DataObject) -> None:
    root = reference_root(LEAVES[:size])
    index = data.draw(st.integers(0, size - 1))
    other_index = data.draw(st.integers(0, size - 1).filter(lambda other: other != index))

    proof = inclusion_proof(TREE.node, index, size)

    assert not includes(LEAVES[other_index], index, size, root, proof)
    assert not includes(LEAVES[index], other_index, size, root, proof)
    assert not includes(LEAVES[index], size, size, root, proof)
    assert not includes(LEAVES[index], index, size, root, proof[1:])


@pytest.mark.parametrize("size", [0, 1, 5])
def test_empty_tree_is_a_prefix_of_every_tree(size: int) -> None:
    root = reference_root(LEAVES[:size])

    assert is_extension(0, merkle.EMPTY_ROOT, size, root, [])
    assert not is_extension(0, LEAVES[0], size, root, []), "an empty tree has no other root"
