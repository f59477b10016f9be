"""`AuthorCache`, which caches the results of verifying documents, with a limit for each author."""

import pytest

from swarm.identity.peer_id import AuthorCache


def test_document_is_verified_once_and_an_authors_oldest_is_evicted() -> None:
    judged: list[int] = []

    def double(value: int) -> int:
        judged.append(value)
        return 2 * value

    remembered = AuthorCache(double, max_authors=2, results_per_author=2)
    assert [remembered("a", value) for value in (1, 1, 2, 1, 3, 2)] == [2, 2, 4, 2, 6, 4]
    assert judged == [1, 2, 3, 2], "2 was a's oldest when 3 came"


def test_least_recently_used_author_is_evicted() -> None:
    judged: list[str] = []
    remembered = AuthorCache(judged.append, max_authors=2, results_per_author=1)
    for author in ("a", "b", "a", "c", "a", "b"):
        remembered(author, author)
    assert judged == ["a", "b", "c", "b"]


def test_refusals_are_not_cached() -> None:
    judged: list[int] = []

    def refuse(value: int) -> None:
        judged.append(value)
        raise ValueError(value)

    remembered = AuthorCache(refuse, max_authors=2, results_per_author=2)
    for _ in range(2):
        with pytest.raises(ValueError):
            remembered("a", 7)
    assert judged == [7, 7]


def test_idle_authors_are_forgotten_while_active_ones_stay() -> None:
    judged: list[str] = []
    remembered = AuthorCache(judged.append, max_authors=4096, results_per_author=2)
    for number in range(200):
        remembered(f"gone {number}", "once")
        for _ in range(20):
            for author in ("a", "b", "c"):
                remembered(author, author)
    assert len(remembered) < 50, "as many as there are, and those that left lately"
    assert [author for author in judged if author != "once"] == ["a", "b", "c"]
