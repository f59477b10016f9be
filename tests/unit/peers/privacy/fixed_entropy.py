"""A deterministic replacement for the operating system's random bytes, from which private training draws its noise."""

import hashlib
from collections.abc import Callable


def fixed_entropy(seed: str) -> Callable[[int], bytes]:
    """Return a stand-in for `os.urandom`. Each call gives new bytes, but the same seed gives the same calls again."""
    calls = 0

    def entropy(count: int) -> bytes:
        nonlocal calls
        calls += 1
        return hashlib.shake_256(f"{seed}/{calls}".encode()).digest(count)

    return entropy
