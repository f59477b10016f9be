"""What the model card and the terminal output report about a build, and what they keep private."""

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

PRIVATE = make_data_used("notes of the ministry", Label.PRIVATE, licence="proprietary")
OPEN = make_data_used("manuals")


def test_a_card_names_open_data_only() -> None:
    card = model_card(make_manifest(make_stage(data=(PRIVATE, OPEN))), "acme-1")
    assert card.startswith("---\nlibrary_name: transformers\n") and "# acme-1" in card and "language: [de]" in card
    assert OPEN.name in card
    assert OPEN.digest in card
    assert PRIVATE.name not in card
    assert PRIVATE.digest not in card
    assert "label private, residency DE, licences CC0-1.0, proprietary" in card


def test_a_card_says_what_was_measured() -> None:
    card = model_card(make_manifest(make_stage()), "acme-1")
    assert "| de | yes | 3.000 | 2.500 |" in card
    assert "| fr | no | 3.000 | 3.100 |" in card
    assert "the highest exposure is 2.0 bits" in card
    assert "needs at most 1.033 times" in card
    base = make_manifest().base
    assert "re-applied" not in card
    there = Rebased(base=base, build="44" * 32, scores=GOOD_EVALUATION.languages, stages=1)
    moved = make_manifest(make_stage(), make_stage(2, parent="result 1"), rebased=there)
    said = f"Stage 1 was trained on the base of round {base.round} and re-applied to this one"
    assert said in model_card(moved, "acme-2")
    assert f"rebased: stage 1 was trained on round {base.round}" in manifest_lines(moved)


def shown(*parts: object) -> str:
    console = Console(file=io.StringIO(), width=200)
    for part in parts:
        console.print(part)
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


def test_a_table_says_what_was_gained_and_lost() -> None:
    scores = [
        make_language_score("fr", 3.1),
        make_language_score("ja", 3.0001),
        make_language_score("de", 2.5, is_own=True),
    ]
    rows = shown(score_table(scores, {"base": "new Shared Base", "before": "before", "after": "rebased"})).splitlines()
    assert "new Shared Base" in rows[1]
    assert "rebased" in rows[1]
    assert "de (own)" in rows[3]
    assert "-0.500 gained" in rows[3]
    assert "fr" in rows[4]
    assert "+0.100 lost" in rows[4]
    assert "ja" in rows[5]
    assert "gained" not in rows[5]
    assert "lost" not in rows[5]
    assert "before" not in shown(score_table(scores, {"base": "Shared Base", "after": "model"}))


def test_refused_stage_is_shown_with_its_reasons() -> None:
    lines = manifest_lines(make_manifest(make_stage(), make_stage(2, verdict="refused", reasons=("fr: too much",))))
    assert "  refused: fr: too much" in lines
    assert lines[-1] == "no model yet"
    assert "other languages at most 1.033 times the Shared Base; highest canary exposure 2.0 bits" in lines[1]


def test_progress_is_a_few_lines_where_there_is_no_terminal() -> None:
    console = Console(file=io.StringIO(), width=200)
    show = Progress(console, "cpt").show
    show(Confined("confined", "all of it"))
    show(PhaseStarted(what="training", resumed_step=20, left_out=3))
    for step in range(21, 101):
        show(Step(step=step, steps=100, loss=2.0))
    assert isinstance(console.file, io.StringIO)
    lines = console.file.getvalue().splitlines()
    assert lines[0] == "cpt: isolation: confined (all of it)"
    assert "cpt: resuming from the checkpoint of step 20" in lines
    assert "cpt: 3 examples left out: their prompts leave no room in a sequence" in lines
    assert lines[-1] == "cpt: step 100 of 100, loss 2.000"
    assert len(lines) < 15


def test_card_calls_only_rebased_stages_reapplied() -> None:
    """This also applies to older manifests, which do not store how many stages were rebased."""
    base = make_manifest().base
    earlier = msgspec.structs.replace(base, round=1)
    there = Rebased(base=base, build="44" * 32, scores=GOOD_EVALUATION.languages)
    added = make_stage(2, parent="result 1", finished=9.0)
    old = make_manifest(make_stage(finished=2.0), added, rebased=there, created=3.0)
    assert "- Stage 1 was trained on the base of round 2 and" in model_card(old, "acme-2")
    in_place = make_manifest(make_stage(finished=9.0), rebased=there, created=3.0)
    assert "re-applied" not in model_card(in_place, "acme-2")
    twice = msgspec.structs.replace(
        there, stages=3, earlier=Rebased(base=earlier, build="55" * 32, scores=(), stages=2)
    )
    stages = (make_stage(), make_stage(2), make_stage(3), make_stage(4))
    lines = model_card(make_manifest(*stages, rebased=twice), "acme-3").splitlines()
    assert [line for line in lines if "re-applied" in line] == [
        "- Stages 1 to 2 were trained on the base of round 1 and re-applied to this one.",
        "- Stage 3 was trained on the base of round 2 and re-applied to this one.",
    ]
