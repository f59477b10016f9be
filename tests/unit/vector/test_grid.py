"""A `Grid` cuts a vector into *chunks*, and `Fragments` groups those into the parts that rounds average in turn."""

from typing import Literal

import pytest

from swarm.vector.grid import Fragments, Grid


def test_last_chunk_is_short() -> None:
    grid = Grid(elements=10, chunk_elements=4)

    assert grid.chunks == 3
    assert [grid.bounds(chunk) for chunk in range(3)] == [slice(0, 4), slice(4, 8), slice(8, 10)]
    assert [grid.length(chunk) for chunk in range(3)] == [4, 4, 2]


def test_exact_division_has_no_empty_chunk() -> None:
    assert Grid(elements=8, chunk_elements=4).chunks == 2


def test_vector_may_be_shorter_than_a_chunk() -> None:
    assert Grid(elements=3, chunk_elements=4).bounds(0) == slice(0, 3)


@pytest.mark.parametrize(("elements", "chunk_elements"), [(0, 4), (-1, 4), (4, 0), (4, -2)])
def test_nonsense_sizes_are_refused(elements: int, chunk_elements: int) -> None:
    with pytest.raises(ValueError, match="at least one element"):
        Grid(elements, chunk_elements)


@pytest.mark.parametrize("chunk", [-1, 3])
def test_a_chunk_outside_is_refused(chunk: int) -> None:
    with pytest.raises(ValueError, match="not in a grid of 3"):
        Grid(elements=10, chunk_elements=4).length(chunk)


@pytest.mark.parametrize("layout", ["strided", "contiguous"])
@pytest.mark.parametrize("elements", range(1, 40))
def test_fragments_have_each_chunk_once_and_the_first_is_the_longest(
    elements: int, layout: Literal["strided", "contiguous"]
) -> None:
    grid = Grid(elements, chunk_elements=3)

    for count in range(1, grid.chunks + 1):
        fragments = Fragments(grid, count, layout)
        chunks = []
        for fragment in range(count):
            for position, chunk in enumerate(fragments.chunks(fragment)):
                assert fragments.locate(chunk) == (fragment, position)
                chunks.append(chunk)

        assert sorted(chunks) == list(range(grid.chunks))
        if layout == "contiguous":
            assert chunks == sorted(chunks)
        sizes = [fragments.grid(fragment).elements for fragment in range(count)]
        assert sum(sizes) == elements
        assert max(sizes) == sizes[0]
