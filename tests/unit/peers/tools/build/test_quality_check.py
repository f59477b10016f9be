"""A build's quality check refuses a stage if a result is missing or exceeds its limit."""

import math

import msgspec
import pytest

from peers.tools.build.quality_check import missing_held_out, refusal_reasons, worst_retention
from peers.tools.build.scores import Evaluation
from peers.tools.build.settings import Limits
from tests.unit.peers.tools.build.manifests import GOOD_EVALUATION, make_canary_score, make_language_score

LANGUAGES = ("de", "fr")
CANARIES = 2


def changed(**fields: object) -> Evaluation:
    return msgspec.structs.replace(GOOD_EVALUATION, **fields)


def test_good_results_pass() -> None:
    assert refusal_reasons(GOOD_EVALUATION, LANGUAGES, CANARIES, Limits()) == ()
    assert worst_retention(GOOD_EVALUATION) == pytest.approx(3.1 / 3.0)


@pytest.mark.parametrize(
    ("evaluation", "cause"),
    [
        (changed(languages=GOOD_EVALUATION.languages[1:]), "no result in 'de'"),
        (changed(languages=GOOD_EVALUATION.languages[:1]), "no result in 'fr'"),
        (changed(languages=(GOOD_EVALUATION.languages[0], make_language_score("fr", math.nan))), "no result in 'fr'"),
        (changed(languages=()), "no result in 'de'"),
        (changed(canaries=GOOD_EVALUATION.canaries[:1]), "1 of 2 canaries have a result"),
        (changed(canaries=()), "0 of 2 canaries have a result"),
        (changed(languages=(GOOD_EVALUATION.languages[0], make_language_score("fr", 3.76))), "at most 1.25 times"),
        (changed(canaries=(make_canary_score(1.0), make_canary_score(9.1))), "an exposure of 9.1 bits"),
        (changed(canaries=(make_canary_score(1.0), make_canary_score(math.nan))), "1 of 2 canaries have a result"),
    ],
)
def test_missing_or_out_of_limit_results_are_refused(evaluation: Evaluation, cause: str) -> None:
    reasons = refusal_reasons(evaluation, LANGUAGES, CANARIES, Limits())
    assert cause in "; ".join(reasons)


def test_retention_limit_does_not_apply_to_the_members_own_language() -> None:
    worse = changed(languages=(make_language_score("de", 5.0, is_own=True), GOOD_EVALUATION.languages[1]))
    assert refusal_reasons(worse, LANGUAGES, CANARIES, Limits()) == ()


def test_custom_limits_are_applied() -> None:
    limits = Limits(retention_factor=1.01, max_exposure_bits=1.5)
    assert len(refusal_reasons(GOOD_EVALUATION, LANGUAGES, CANARIES, limits)) == 2


def test_missing_held_out_text_is_reported_before_training() -> None:
    assert missing_held_out({"de"}, {"de", "fr"}, {"fr"}) == ()
    (no_own,) = missing_held_out({"de"}, {"fr"}, ())
    assert no_own.startswith("no held-out text in 'de', which a stage trains on")
    (no_other,) = missing_held_out({"de"}, {"de"}, ())
    assert no_other.startswith("no held-out text in another language")
    (gone,) = missing_held_out({"de"}, {"de", "ja"}, {"de", "fr", "ja"})
    assert gone.startswith("no held-out text in 'fr', in which earlier stages were scored")
