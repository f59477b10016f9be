"""Properties of the grid that cuts a vector into chunks, of the Merkle tree over them, and of error feedback."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from swarm.vector.blocks import Int8Block
from swarm.vector.digest import merkle_root
from swarm.vector.grid import Grid


@given(elements=st.integers(1, 500), chunk_elements=st.integers(1, 600))
def test_every_element_belongs_to_exactly_one_chunk(elements: int, chunk_elements: int) -> None:
    grid = Grid(elements, chunk_elements)
    chunks_per_element = np.zeros(elements, int)

    for chunk in range(grid.chunks):
        chunks_per_element[grid.bounds(chunk)] += 1
        assert 1 <= grid.length(chunk) <= chunk_elements

    assert (chunks_per_element == 1).all()
    assert sum(grid.length(chunk) for chunk in range(grid.chunks)) == elements


@given(leaves=st.lists(st.binary(min_size=1, max_size=6), min_size=2, max_size=12), data=st.data())
def test_moving_a_boundary_between_leaves_changes_the_root(leaves: list[bytes], data: st.DataObject) -> None:
    index = data.draw(st.integers(0, len(leaves) - 2))
    before = leaves[:index]
    left, right, *after = leaves[index:]
    joined = left + right
    cut = data.draw(st.integers(0, len(joined)).filter(lambda cut: cut != len(left)))

    moved = [*before, joined[:cut], joined[cut:], *after]
    merged = [*before, joined, *after]

    assert len({merkle_root(leaves), merkle_root(moved), merkle_root(merged)}) == 3


@given(leaves=st.lists(st.binary(max_size=3), max_size=12), extra=st.binary(max_size=3))
def test_adding_a_leaf_changes_the_root(leaves: list[bytes], extra: bytes) -> None:
    assert merkle_root([*leaves, extra]) != merkle_root(leaves)


@given(
    values=st.lists(st.floats(-1, 1, width=32), min_size=1, max_size=20),
    is_counted_by_round=st.lists(st.booleans(), min_size=1, max_size=60),
)
def test_applied_plus_residual_equals_the_sum_of_updates(values: list[float], is_counted_by_round: list[bool]) -> None:
    """A peer keeps a *residual* of what quantisation has lost or a round has not counted, and sends it later."""
    update = np.array(values, np.float32)
    rounds = len(is_counted_by_round)
    codec = Int8Block(8)
    residual = np.zeros_like(update)
    applied = np.zeros(update.size, np.float64)

    for is_counted in is_counted_by_round:
        to_send = update + residual
        if is_counted:
            applied += codec.decode(codec.encode(to_send, lost_N=residual), update.size)
        else:
            residual = to_send

    np.testing.assert_allclose(applied + residual, update.astype(np.float64) * rounds, atol=2e-5 * rounds)
    if is_counted_by_round[-1]:
        # No value exceeds the number of rounds, and int8 resolves one part in 127 of the largest.
        assert np.abs(residual).max() <= rounds / 127
