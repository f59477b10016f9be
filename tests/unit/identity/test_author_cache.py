"""`AuthorCache` caches the results of verifying signed documents, with a separate limit for each author.

It wraps a function that verifies a document, and is called with the author and the document.
"""

import pytest

from swarm.identity.peer_id import AuthorCache


def test_document_is_verified_once_and_an_authors_oldest_is_evicted() -> None:
    verified: list[str] = []

    def verify(document: str) -> str:
        verified.append(document)
        return document.upper()

    cache = AuthorCache(verify, max_authors=2, results_per_author=2)

    results = [cache("ada", document) for document in ("x", "x", "y", "x", "z", "y")]

    assert results == ["X", "X", "Y", "X", "Z", "Y"]
    assert verified == ["x", "y", "z", "y"], "y was the least recently used when z came"


def test_least_recently_used_author_is_evicted() -> None:
    verified: list[str] = []
    cache = AuthorCache(verified.append, max_authors=2, results_per_author=1)

    for author in ("ada", "bo", "ada", "cy", "ada", "bo"):
        cache(author, f"by {author}")

    assert verified == ["by ada", "by bo", "by cy", "by bo"]


def test_refusals_are_not_cached() -> None:
    attempts: list[str] = []

    def refuse(document: str) -> None:
        attempts.append(document)
        raise ValueError(document)

    cache = AuthorCache(refuse, max_authors=2, results_per_author=2)

    for _ in range(2):
        with pytest.raises(ValueError):
            cache("ada", "forged")

    assert attempts == ["forged", "forged"]


def test_idle_authors_are_forgotten_while_active_ones_stay() -> None:
    active_authors = ["ada", "bo", "cy"]
    verified: list[str] = []
    cache = AuthorCache(verified.append, max_authors=4096, results_per_author=2)

    for number in range(200):
        cache(f"visitor {number}", "by a visitor")
        for author in active_authors * 20:
            cache(author, f"by {author}")

    assert len(cache) < 50, "of the 200 visitors, only the latest remain"
    assert [document for document in verified if document != "by a visitor"] == ["by ada", "by bo", "by cy"]
