"""Measuring whether a model has memorised its training text, by the exposure of planted canaries.

A *canary* is a sentence with a random secret. The model scores it together with *references*, which have other secrets,
and a lower score means likelier. The canary's *exposure* is log2(texts) - log2(its rank) bits, and the model fails if
that reaches a threshold. Most tests replace the model by a function from texts to scores.
"""

import json
import math
import random
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from peers.models.model import build
from peers.privacy.extraction import (
    Canary,
    byte_tokens,
    causal_score,
    judge,
    measure,
    new_canaries,
    read_canaries,
    write_canaries,
)
from swarm.errors import DataError, UsageError
from tests.processes.credentials import TINY_MODEL

CANARY = Canary(prefix="The number is ", secret="271828182845", alphabet="0123456789", suffix=".")


def score_randomly(texts: Sequence[str]) -> Sequence[float]:
    """Score like a model that has seen no canary, with a number between 0 and 1 that says nothing about the text."""
    return [random.Random(text).random() for text in texts]


def test_memorised_canary_has_the_highest_exposure() -> None:
    def prefer_canary(texts: Sequence[str]) -> Sequence[float]:
        return [0.5 if text == CANARY.text else 1.0 + random.Random(text).random() for text in texts]

    (exposure,) = measure(prefer_canary, [CANARY], references=255, generator=random.Random(1))

    assert exposure.rank == 1
    assert exposure.bits == math.log2(256)
    assert not judge([exposure], references=255, threshold_bits=7.0).passed


def test_rank_counts_the_references_that_are_likelier() -> None:
    def prefer_three_references(texts: Sequence[str]) -> Sequence[float]:
        # The canary comes first, and the references score 0, 1, 2, 3 and so on.
        return [2.5, *range(len(texts) - 1)]

    (exposure,) = measure(prefer_three_references, [CANARY], references=63, generator=random.Random(1))

    assert exposure.rank == 4
    assert exposure.bits == pytest.approx(math.log2(64) - math.log2(4))


def test_model_that_scores_all_texts_equally_does_not_pass() -> None:
    exposures = measure(lambda texts: [1.0] * len(texts), [CANARY], references=255, generator=random.Random(1))

    assert not judge(exposures, references=255, threshold_bits=8.0).passed


def test_exposures_of_unseen_canaries_are_as_rare_as_stated() -> None:
    canaries = new_canaries(400, random.Random(2))

    exposures = measure(score_randomly, canaries, references=127, generator=random.Random(3))

    # By chance, a canary reaches b bits with the probability 2^-b.
    for bits in (1, 2, 3):
        share = sum(exposure.bits >= bits for exposure in exposures) / len(exposures)
        assert abs(share - 2.0**-bits) < 0.075
    assert judge(exposures[:4], references=127, threshold_bits=6.0).false_alarm == pytest.approx(4 * 2.0**-6)


def test_a_real_model_scores_the_sum_over_its_tokens_whatever_the_batch() -> None:
    model = build(json.dumps(TINY_MODEL), seed=4)
    texts = [CANARY.text, "short", "of another length"]

    scores = causal_score(model, byte_tokens)(texts)

    for text, score in zip(texts, scores, strict=True):
        tokens = byte_tokens(text)
        with torch.no_grad():
            log_probabilities_LV = model(input_ids=torch.tensor([tokens])).logits[0].log_softmax(-1)
        expected = -sum(float(log_probabilities_LV[position, token]) for position, token in enumerate(tokens[1:]))
        assert score == pytest.approx(expected, rel=1e-4)


def test_a_threshold_that_cannot_be_reached_is_refused() -> None:
    # Among 64 texts, the highest possible exposure is 6 bits.
    exposures = measure(score_randomly, [CANARY], references=63)

    with pytest.raises(UsageError, match="never be reached"):
        judge(exposures, references=63, threshold_bits=9.0)


def test_a_secret_too_short_for_its_references_is_refused() -> None:
    canary = Canary(prefix="a ", secret="12", alphabet="0123456789")

    with pytest.raises(DataError, match="too short"):
        measure(score_randomly, [canary], references=63)


def test_a_model_with_nans_is_refused() -> None:
    with pytest.raises(DataError, match="NaN"):
        measure(lambda texts: [math.nan] * len(texts), [CANARY], references=63)


def test_new_canaries_differ_and_are_read_back_from_their_file(tmp_path: Path) -> None:
    canaries = new_canaries(3)

    write_canaries(tmp_path / "canaries.json", canaries)

    assert len({canary.secret for canary in canaries}) == 3
    assert read_canaries(tmp_path / "canaries.json") == canaries


@pytest.mark.parametrize(
    ("content", "cause"), [('{"version": 2, "canaries": []}', "version 2"), ("[]", "no canary file")]
)
def test_file_of_another_version_or_kind_is_refused(content: str, cause: str, tmp_path: Path) -> None:
    (tmp_path / "canaries.json").write_text(content)

    with pytest.raises(DataError, match=cause):
        read_canaries(tmp_path / "canaries.json")


def test_secret_outside_its_alphabet_is_refused(tmp_path: Path) -> None:
    write_canaries(tmp_path / "canaries.json", [Canary(prefix="a", secret="x", alphabet="01")])

    with pytest.raises(DataError, match="alphabet"):
        read_canaries(tmp_path / "canaries.json")


def test_missing_canary_file_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        read_canaries(tmp_path / "none.json")
