"""Caches the product's pure functions that encode or verify one document, which would take most of a history's time.

None of them reads the rules, the log or a node's state, so every decision is still made by the product's own code.
"""

from collections.abc import Generator
from contextlib import contextmanager
from functools import lru_cache

import pytest

from swarm.charter import amendment, epochs, key_change
from swarm.identity import peer_id

CACHED = 32_768
_PURE_FUNCTIONS = (
    (peer_id, "_verify_signature"),
    (amendment, "content_of"),
    (amendment, "check_charter"),
    (epochs, "encode"),
    (epochs, "amendment_bytes"),
    (epochs, "amendment_digest"),
    (epochs, "check_amendment"),
    (epochs, "revocation_bytes"),
    (key_change, "key_change_bytes"),
    (key_change, "check_key_change"),
)
_CACHES = [(module, name, lru_cache(CACHED)(getattr(module, name))) for module, name in _PURE_FUNCTIONS]


@contextmanager
def cached_computations() -> Generator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        for module, name, cached in _CACHES:
            monkeypatch.setattr(module, name, cached)
        yield
