"""What `swarm.platform.memory` promises on every system."""

import mmap
from pathlib import Path

from swarm.platform import memory
from swarm.platform.files import read_at, resize_file

PAGE = mmap.ALLOCATIONGRANULARITY


def test_shared_memory_grows_while_it_is_mapped() -> None:
    with open(memory.make_shared_fd(), "r+b") as shared:
        resize_file(shared.fileno(), PAGE)
        with mmap.mmap(shared.fileno(), PAGE) as first:
            resize_file(shared.fileno(), 2 * PAGE)
            with mmap.mmap(shared.fileno(), PAGE, offset=PAGE) as second:
                first[-1:] = b"a"
                second[:1] = b"b"

                assert read_at(shared.fileno(), 4, PAGE - 2) == b"\0ab\0"


def test_dropping_shared_pages_leaves_their_neighbours() -> None:
    with open(memory.make_shared_fd(), "r+b") as shared:
        resize_file(shared.fileno(), 3 * PAGE)
        with mmap.mmap(shared.fileno(), 3 * PAGE) as pages:
            pages[:] = b"x" * len(pages)
            memory.drop_shared_pages(pages, PAGE, PAGE)

            assert pages[:PAGE] == pages[-PAGE:] == b"x" * PAGE


def test_private_pages_begin_as_zeros_and_can_be_written_after_a_drop() -> None:
    with memory.map_private_pages(PAGE) as pages:
        memory.drop_private_pages(pages, 0, PAGE)
        pages[:1] = b"x"

        assert pages[:] == b"x" + bytes(PAGE - 1)


def test_copy_on_write_leaves_the_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "weights"
    path.write_bytes(b"old")
    with path.open("rb") as file, memory.map_copy_on_write(file.fileno()) as pages:
        memory.drop_private_pages(pages, 0, len(pages))
        assert pages[:] == b"old"
        pages[:] = b"new"

    assert path.read_bytes() == b"old"
