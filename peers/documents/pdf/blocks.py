"""Groups the lines of a page into *blocks*, in which each line is below the previous one, and orders the blocks.

Most programs paint text in reading order, so that order is kept unless the positions contradict it.
"""

from dataclasses import dataclass

from peers.documents.pdf.lines import Line

_MAX_PITCH_EM = 2.7
"""Enough for double spacing."""
_MAX_ORDERED_BLOCKS = 200
"""A page with more is a map or a large table. It keeps the order of painting, because sorting compares all pairs."""
_MIN_COLUMN_LINES = 3
_MIN_COLUMN_EM = 10


@dataclass(eq=False, slots=True)
class Block:
    lines: list[Line]
    start: float
    end: float

    @property
    def top(self) -> float:
        return self.lines[0].baseline

    @property
    def bottom(self) -> float:
        return self.lines[-1].baseline

    @property
    def is_column(self) -> bool:
        return len(self.lines) >= _MIN_COLUMN_LINES and self.end - self.start >= _MIN_COLUMN_EM * self.lines[0].size


def make_blocks(lines: list[Line]) -> list[Block]:
    """Return the blocks of a page in reading order."""
    blocks = _group(lines)
    if len(blocks) > _MAX_ORDERED_BLOCKS:
        return blocks
    reads_from_right = 2 * sum(line.reads_from_right for line in lines) > len(lines)
    ordered = _sort(blocks, reads_from_right)
    return _group([line for block in ordered for line in block.lines])


def _group(lines: list[Line]) -> list[Block]:
    blocks: list[Block] = []
    for line in lines:
        if blocks and _is_next_line(blocks[-1], line):
            block = blocks[-1]
            block.lines.append(line)
            block.start = min(block.start, line.start)
            block.end = max(block.end, line.end)
        else:
            blocks.append(Block([line], line.start, line.end))
    return blocks


def _is_next_line(block: Block, line: Line) -> bool:
    above = block.lines[-1]
    drop = above.baseline - line.baseline
    is_below = 0 < drop < _MAX_PITCH_EM * max(above.size, line.size)
    return above.direction == line.direction and is_below and line.start < block.end and block.start < line.end


def _sort(blocks: list[Block], reads_from_right: bool) -> list[Block]:
    """Return the blocks in the order of painting, but each after those that must be read before it."""
    ordered: list[Block] = []
    visited: set[Block] = set()

    def visit(block: Block) -> None:
        visited.add(block)
        for other in blocks:
            if other not in visited and _must_precede(other, block, reads_from_right):
                visit(other)
        ordered.append(block)

    for block in blocks:
        if block not in visited:
            visit(block)
    return ordered


def _must_precede(first: Block, second: Block, reads_from_right: bool) -> bool:
    if first.lines[0].direction != second.lines[0].direction:
        return False
    if first.start < second.end and second.start < first.end:
        return first.bottom > second.top
    if not first.is_column or not second.is_column:
        return False
    shared_height = min(first.top, second.top) - max(first.bottom, second.bottom)
    are_side_by_side = shared_height > 0.6 * max(first.top - first.bottom, second.top - second.bottom)
    return are_side_by_side and (first.start > second.start) == reads_from_right
