"""Tests the quality check that accepts or refuses each stage of fine-tuning the Shared Base.

The model may not get much worse in languages that it was not trained on (*retention*), and it may not memorise the
*canaries*, secrets that were planted in its data (*exposure*, in bits). A missing result counts as a failure.
"""

import math

import msgspec
import pytest

from peers.tools.build.quality_check import missing_held_out, refusal_reasons, worst_retention
from peers.tools.build.scores import CanaryScore, LanguageScore
from peers.tools.build.settings import Limits
from tests.unit.peers.tools.build.manifests import GOOD_EVALUATION, make_canary_score, make_language_score

# The Shared Base needs 3.0 bits per byte in both languages. The stage trains on German, and reaches 2.5 and 3.1.
GERMAN, FRENCH = GOOD_EVALUATION.languages
GOOD_CANARY = make_canary_score(bits=1.0)


def list_refusal_reasons(limits: Limits, **changed_results: object) -> tuple[str, ...]:
    """Check the good evaluation with some of its results replaced. Both languages and two canaries need a result."""
    evaluation = msgspec.structs.replace(GOOD_EVALUATION, **changed_results)
    return refusal_reasons(evaluation, languages=("de", "fr"), canaries=2, limits=limits)


def test_good_results_pass() -> None:
    assert list_refusal_reasons(Limits()) == ()
    assert worst_retention(GOOD_EVALUATION) == pytest.approx(3.1 / 3.0)


@pytest.mark.parametrize(
    ("scores", "cause"),
    [
        ((FRENCH,), "no result in 'de'"),
        ((GERMAN,), "no result in 'fr'"),
        ((GERMAN, make_language_score("fr", after=math.nan)), "no result in 'fr'"),
        ((), "no result in 'de'"),
        ((GERMAN, make_language_score("fr", after=3.76)), "at most 1.25 times"),  # The limit is 1.25 * 3.0 = 3.75.
    ],
)
def test_a_missing_or_forgotten_language_is_refused(scores: tuple[LanguageScore, ...], cause: str) -> None:
    assert cause in "; ".join(list_refusal_reasons(Limits(), languages=scores))


@pytest.mark.parametrize(
    ("scores", "cause"),
    [
        ((GOOD_CANARY,), "1 of 2 canaries have a result"),
        ((), "0 of 2 canaries have a result"),
        ((GOOD_CANARY, make_canary_score(bits=math.nan)), "1 of 2 canaries have a result"),
        ((GOOD_CANARY, make_canary_score(bits=9.1)), "an exposure of 9.1 bits"),  # The limit is 9 bits.
    ],
)
def test_a_missing_or_memorised_canary_is_refused(scores: tuple[CanaryScore, ...], cause: str) -> None:
    assert cause in "; ".join(list_refusal_reasons(Limits(), canaries=scores))


def test_retention_limit_does_not_apply_to_the_members_own_language() -> None:
    much_worse_german = make_language_score("de", after=5.0, is_own=True)

    assert list_refusal_reasons(Limits(), languages=(much_worse_german, FRENCH)) == ()


def test_custom_limits_are_applied() -> None:
    strict_limits = Limits(retention_factor=1.01, max_exposure_bits=1.5)

    retention_reason, exposure_reason = list_refusal_reasons(strict_limits)

    assert "(retention_factor)" in retention_reason
    assert "(max_exposure_bits)" in exposure_reason


def test_held_out_text_in_the_trained_language_and_another_is_enough() -> None:
    assert missing_held_out(own={"de"}, held_out={"de", "fr"}, before={"fr"}) == ()


@pytest.mark.parametrize(
    ("held_out", "scored_before", "expected"),
    [
        ({"fr"}, set(), "no held-out text in 'de', which a stage trains on"),
        ({"de"}, set(), "no held-out text in another language"),
        ({"de", "ja"}, {"de", "fr", "ja"}, "no held-out text in 'fr', in which earlier stages were scored"),
    ],
)
def test_missing_held_out_text_is_reported_before_training(
    held_out: set[str], scored_before: set[str], expected: str
) -> None:
    (problem,) = missing_held_out(own={"de"}, held_out=held_out, before=scored_before)

    assert problem.startswith(expected)
