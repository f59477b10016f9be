"""Thins out the short messages that would take most of a simulation's processor time, and hardly any of a link's."""

# pyright: reportPrivateUsage=false
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from unittest.mock import patch

from swarm.node import chain_switch
from swarm.node.discovery import presence
from swarm.reduce.secure.outboxes import Outboxes, Statement

_COMPARE_EVERY_S = 60.0
"""How often a node looks for forks. A real one does so every two seconds in rounds that are not timed."""
_ENTRIES_READ_PER_S = 6
"""With this rate, 30 members that do not lead read the DHT every five seconds instead of every second."""
_MAX_COPIES = 3
_MAX_COUNTED_STATEMENTS = 100_000


@contextmanager
def fewer_messages() -> Generator[None]:
    """Within the block, nodes compare their chains and read the DHT less often, and pass on fewer duplicates."""
    real_is_for = Outboxes._is_for
    copies = Counter[tuple[int, Statement]]()

    def is_among_first_copies(outboxes: Outboxes, recipient: int, author: int, statement: Statement) -> bool:
        """Without groups, every peer passes each statement on to all others. Only the first copies have any effect."""
        if outboxes._dropouts is None and recipient != author:
            if len(copies) >= _MAX_COUNTED_STATEMENTS:
                copies.clear()
            copies[recipient, statement] += 1
            if copies[recipient, statement] > _MAX_COPIES:
                return False
        return real_is_for(outboxes, recipient, author, statement)

    with (
        patch.object(chain_switch, "COMPARE_EVERY_S", _COMPARE_EVERY_S),
        patch.object(presence, "ENTRIES_READ_PER_S", _ENTRIES_READ_PER_S),
        patch.object(Outboxes, "_is_for", is_among_first_copies),
    ):
        yield
