"""The grid: the bounds of chunks and fragments, and the sizes that it refuses."""

from typing import Literal

import pytest

from swarm.vector.grid import Fragments, Grid


def test_last_chunk_is_short() -> None:
    grid = Grid(10, 4)
    assert grid.chunks == 3
    assert [grid.bounds(chunk) for chunk in range(3)] == [slice(0, 4), slice(4, 8), slice(8, 10)]
    assert [grid.length(chunk) for chunk in range(3)] == [4, 4, 2]


def test_exact_division_has_no_empty_chunk() -> None:
    assert Grid(8, 4).chunks == 2
    assert Grid(3, 4).bounds(0) == slice(0, 3)


@pytest.mark.parametrize(("elements", "chunk_elements"), [(0, 4), (-1, 4), (4, 0), (4, -2)])
def test_nonsense_sizes_are_refused(elements: int, chunk_elements: int) -> None:
    with pytest.raises(ValueError, match="at least one element"):
        Grid(elements, chunk_elements)


@pytest.mark.parametrize("chunk", [-1, 3])
def test_a_chunk_outside_is_refused(chunk: int) -> None:
    with pytest.raises(ValueError, match="not in a grid of 3"):
        Grid(10, 4).length(chunk)


@pytest.mark.parametrize("layout", ["strided", "contiguous"])
def test_fragments_have_each_chunk_once_and_the_first_is_the_longest(layout: Literal["strided", "contiguous"]) -> None:
    for whole in (Grid(elements, 3) for elements in range(1, 40)):
        for count in range(1, whole.chunks + 1):
            fragments = Fragments(whole, count, layout)
            found = [(chunk, (one, at)) for one in range(count) for at, chunk in enumerate(fragments.chunks(one))]
            assert sorted(found) == [(chunk, fragments.locate(chunk)) for chunk in range(whole.chunks)]
            assert layout == "strided" or found == sorted(found)
            sizes = [fragments.grid(one).elements for one in range(count)]
            assert (sum(sizes), max(sizes)) == (whole.elements, sizes[0])
