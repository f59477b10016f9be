"""Tests what the model card and the terminal report about a build, and what they keep private.

A *build* fine-tunes the Shared Base in *stages*, which its *manifest* lists. *Rebasing* re-applies those stages to a
newer Shared Base. Scores are in bits per byte. In the sample manifests the Shared Base needs 3.0 in every language, and
each stage 2.5 in German, which it trains on, and 3.1 in French. The *exposure* of its planted secrets is up to 2 bits.
"""

import io

import msgspec
from rich.console import Console

from peers.tools.build.card import model_card
from peers.tools.build.display import Progress, manifest_lines, score_table
from peers.tools.build.jobs import Confined, PhaseStarted, Step
from peers.tools.build.manifest import Rebased
from swarm.sovereignty.labels import Label
from tests.unit.peers.tools.build.manifests import (
    GOOD_EVALUATION,
    make_data_used,
    make_language_score,
    make_manifest,
    make_stage,
)

BASE_OF_ROUND_2 = make_manifest().base


def make_rebase(stages: int | None) -> Rebased:
    """Return the note that a build was moved away from round 2 when it had this many stages."""
    return Rebased(base=BASE_OF_ROUND_2, build="44" * 32, scores=GOOD_EVALUATION.languages, stages=stages)


def render(table: object) -> str:
    output = io.StringIO()
    Console(file=output, width=200).print(table)
    return output.getvalue()


def test_a_card_names_open_data_only() -> None:
    private_data = make_data_used("notes of the ministry", Label.PRIVATE, licence="proprietary")
    open_data = make_data_used("manuals")

    card = model_card(make_manifest(make_stage(data=(private_data, open_data))), "acme-1")

    assert card.startswith("---\nlibrary_name: transformers\n")
    assert "# acme-1" in card
    assert "language: [de]" in card
    assert open_data.name in card
    assert open_data.digest in card
    assert private_data.name not in card
    assert private_data.digest not in card
    assert "label private, residency DE, licences CC0-1.0, proprietary" in card


def test_a_card_says_what_was_measured() -> None:
    card = model_card(make_manifest(make_stage()), "acme-1")

    assert "| de | yes | 3.000 | 2.500 |" in card
    assert "| fr | no | 3.000 | 3.100 |" in card
    assert "the highest exposure is 2.0 bits" in card
    assert f"needs at most {3.1 / 3.0:.3f} times" in card
    assert "re-applied" not in card


def test_card_and_terminal_say_which_stage_was_rebased() -> None:
    manifest = make_manifest(make_stage(1), make_stage(2, parent="result 1"), rebased=make_rebase(stages=1))

    assert "Stage 1 was trained on the base of round 2 and re-applied to this one" in model_card(manifest, "acme-2")
    assert "rebased: stage 1 was trained on round 2" in manifest_lines(manifest)


def test_stages_of_an_older_manifest_count_as_rebased_if_they_finished_before_the_rebase() -> None:
    """Older manifests do not store how many stages were rebased. Their `created` is the time of the rebase."""
    rebase = make_rebase(stages=None)
    one_of_two_rebased = make_manifest(
        make_stage(1, finished=2.0), make_stage(2, parent="result 1", finished=9.0), rebased=rebase, created=3.0
    )
    none_rebased = make_manifest(make_stage(1, finished=9.0), rebased=rebase, created=3.0)

    assert "- Stage 1 was trained on the base of round 2 and" in model_card(one_of_two_rebased, "acme-2")
    assert "re-applied" not in model_card(none_rebased, "acme-2")


def test_after_two_rebases_the_card_names_the_base_of_each_stage() -> None:
    base_of_round_1 = msgspec.structs.replace(BASE_OF_ROUND_2, round=1)
    first_rebase = Rebased(base=base_of_round_1, build="55" * 32, scores=(), stages=2)
    second_rebase = msgspec.structs.replace(make_rebase(stages=3), earlier=first_rebase)
    manifest = make_manifest(make_stage(1), make_stage(2), make_stage(3), make_stage(4), rebased=second_rebase)

    lines = model_card(manifest, "acme-3").splitlines()

    assert [line for line in lines if "re-applied" in line] == [
        "- Stages 1 to 2 were trained on the base of round 1 and re-applied to this one.",
        "- Stage 3 was trained on the base of round 2 and re-applied to this one.",
    ]


def test_a_table_says_what_was_gained_and_lost() -> None:
    scores = [
        make_language_score("fr", after=3.1),
        make_language_score("ja", after=3.0001),
        make_language_score("de", after=2.5, is_own=True),
    ]

    table = render(score_table(scores, {"base": "new Shared Base", "before": "before", "after": "rebased"}))

    _top_border, header, _rule, german, french, japanese = table.splitlines()[:6]
    assert "new Shared Base" in header
    assert "rebased" in header
    assert "de (own)" in german
    assert "-0.500 gained" in german
    assert "fr" in french
    assert "+0.100 lost" in french
    assert "ja" in japanese
    assert "gained" not in japanese
    assert "lost" not in japanese


def test_a_table_has_only_the_columns_that_are_given_a_heading() -> None:
    table = render(score_table(GOOD_EVALUATION.languages, {"base": "Shared Base", "after": "model"}))

    assert "before" not in table


def test_refused_stage_is_shown_with_its_reasons() -> None:
    manifest = make_manifest(make_stage(1), make_stage(2, verdict="refused", reasons=("fr: too much",)))

    lines = manifest_lines(manifest)

    assert "other languages at most 1.033 times the Shared Base; highest canary exposure 2.0 bits" in lines[1]
    assert "  refused: fr: too much" in lines
    assert lines[-1] == "no model yet"


def test_progress_is_a_few_lines_where_there_is_no_terminal() -> None:
    output = io.StringIO()
    progress = Progress(Console(file=output, width=200), "cpt")

    progress.show(Confined("confined", "all of it"))
    progress.show(PhaseStarted(what="training", resumed_step=20, left_out=3))
    for step in range(21, 101):
        progress.show(Step(step=step, steps=100, loss=2.0))

    lines = output.getvalue().splitlines()
    assert lines[0] == "cpt: isolation: confined (all of it)"
    assert "cpt: resuming from the checkpoint of step 20" in lines
    assert "cpt: 3 examples left out: their prompts leave no room in a sequence" in lines
    assert lines[-1] == "cpt: step 100 of 100, loss 2.000"
    assert len(lines) < 15
