"""Tests examples/reranker.py: the splits of its sample data, its metric, and how it reads queries."""

from collections import Counter
from itertools import combinations
from math import nan
from pathlib import Path

import pytest
import torch

from tests.lab.rerankers.sites import CANDIDATES, Pair, make_splits

PAIRS = [Pair(f"topic {number % 7}", f"query {number}", f"passage {number}") for number in range(900)]


def test_splits_share_no_query_or_passage_even_if_the_collection_repeats_them() -> None:
    repeated_queries = [Pair("copies", pair.query.upper(), f"other {pair.passage}") for pair in PAIRS]
    repeated_passages = [Pair("copies", f"other {pair.query}", pair.passage) for pair in PAIRS]

    splits = make_splits([*PAIRS, *repeated_queries, *repeated_passages])

    texts = [
        {text.lower() for row in rows for text in (row["query"], row["positive"], *row["negatives"])}
        for rows in splits.values()
    ]
    for first, second in combinations(texts, 2):
        assert first.isdisjoint(second)


def test_every_passage_of_a_group_is_wrong_for_all_its_other_queries() -> None:
    group = make_splits(PAIRS)["test"][:CANDIDATES]

    negatives = Counter(passage for row in group for passage in row["negatives"])

    assert negatives == {row["positive"]: CANDIDATES - 1 for row in group}


def test_ties_and_nan_count_against_the_relevant_passage() -> None:
    from tests.lab.rerankers.example import reranker  # imports transformers and peft

    scores_QC = torch.tensor([[3, 2, 1, 0], [2, 3, 1, 0], [1, 1, 1, 1], [nan, 0, 0, 0]])

    assert reranker.reciprocal_ranks(scores_QC).tolist() == [1, 0.5, 0.25, 0.25]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("\n", "has no queries"),
        ("\n{", "line 2 .* is not JSON"),
        ('{"query": "a", "positive": "b", "negatives": []}', "line 1 .* needs"),
    ],
)
def test_the_example_names_unusable_data(content: str, message: str, tmp_path: Path) -> None:
    from tests.lab.rerankers.example import reranker

    path = tmp_path / "train.jsonl"
    path.write_text(content)

    with pytest.raises(SystemExit, match=message):
        reranker.read_queries(path)
