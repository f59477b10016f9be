"""`tapestry bench curves` measures what quantised updates cost in loss, by training a small model in one process.

Each *variant*, such as a codec, is compared with the float32 *reference* under the same seed. A *nudged* reference,
with a tiny perturbation, shows how much of a difference is chance. A peer's *residual* is what quantisation has lost.
"""

from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from typer.testing import CliRunner

from benchmarks import harness
from benchmarks.cli import app
from benchmarks.curves import report, run
from benchmarks.curves.report import CaseResult, Curve, Document
from benchmarks.curves.setup import BAR_PERCENT, CODECS, MILLION, NUDGED, REFERENCE, Fault, Setup, Variant, variants
from benchmarks.curves.training import Texts, train, write_texts
from peers.demo.text.store import Corpus
from swarm.diloco.algorithm import all_reduce
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid, Vector
from tests.long import LONG, example_count
from tests.paths import RESULTS
from tests.unit.benchmarks.tables import render

TINY = Setup(
    languages=("de", "fr", "vi"),
    hidden_size=16,
    layers=1,
    heads=2,
    intermediate_size=16,
    inner_steps=1,
    batch_size=2,
    sequence_length=16,
    chunk_elements=512,
    held_out_every_paragraphs=4,
    held_out_bytes=64,
    score_every_rounds=2,
)


def make_updates(peers: int, elements: int, seed: int) -> list[Vector]:
    return list(np.random.default_rng(seed).standard_normal((peers, elements)).astype(np.float32))


@settings(max_examples=example_count(40))
@given(
    codec=st.sampled_from(CODECS),
    peers=st.integers(2, 5),
    elements=st.integers(1, 700),
    round_number=st.integers(1, 9),
    seed=st.integers(0, 99),
)
def test_a_round_delivers_or_keeps_everything(
    codec: str, peers: int, elements: int, round_number: int, seed: int
) -> None:
    updates = make_updates(peers, elements, seed)

    result = all_reduce(Grid(elements, 128), make_codec(codec, 64), updates, round_number)

    delivered_and_kept = peers * result.mean_F + np.sum(result.residuals_MF, axis=0)
    np.testing.assert_allclose(delivered_and_kept, np.sum(updates, axis=0), atol=1e-4)


def test_float32_gives_the_exact_mean_and_keeps_nothing() -> None:
    updates = make_updates(peers=4, elements=1000, seed=7)

    result = all_reduce(Grid(1000, 64), make_codec("float32", 1), updates, 1)

    np.testing.assert_allclose(result.mean_F, np.mean(updates, axis=0), atol=1e-6)
    assert not np.any(result.residuals_MF)


def test_int4_is_near_the_mean_and_leaves_residuals() -> None:
    updates = make_updates(peers=4, elements=1024, seed=8)

    result = all_reduce(Grid(1024, 256), make_codec("int4", 64), updates, 1)

    rms_error = np.sqrt(np.mean((result.mean_F - np.mean(updates, axis=0)) ** 2))
    assert 0.01 < rms_error < 0.15
    assert all(residual.any() for residual in result.residuals_MF)


@pytest.mark.parametrize("round_number", [1, 2, 3])
def test_owner_counts_its_own_part_exactly_and_ownership_rotates(round_number: int) -> None:
    """Each chunk's *owner* computes its mean. Only one peer has an update here, so few residuals can arise."""
    peers = 3
    sender = 1
    grid = Grid(6 * 64, 64)
    (update,) = make_updates(1, grid.elements, seed=round_number)
    updates = [update if peer == sender else np.zeros_like(update) for peer in range(peers)]

    result = all_reduce(grid, make_codec("int8", 64), updates, round_number)

    for chunk in range(grid.chunks):
        bounds = grid.bounds(chunk)
        owner = (chunk + round_number) % peers
        peers_with_residual = {peer for peer in range(peers) if result.residuals_MF[peer][bounds].any()}
        assert peers_with_residual <= {sender, owner}
        if owner == sender:  # then only the mean is quantised
            error_of_mean = update[bounds] / np.float32(peers) - result.mean_F[bounds]
            np.testing.assert_allclose(result.residuals_MF[sender][bounds], peers * error_of_mean, atol=1e-6)


def test_the_learning_rate_rises_for_ten_rounds_then_falls_and_never_reaches_zero() -> None:
    rounds = 200

    rates = [Setup().inner_lr_at(number, rounds) for number in range(1, rounds + 1)]

    peak = rates.index(max(rates))
    assert rates[peak] == Setup().inner_lr
    assert peak + 1 == 10
    assert rates[: peak + 1] == sorted(rates[: peak + 1])
    assert rates[peak:] == sorted(rates[peak:], reverse=True)
    assert 0 < rates[-1] < rates[peak] / 100


def test_variants_are_both_references_and_each_codec_once_also_without_error_feedback() -> None:
    names = [variant.name for variant in variants(CODECS)]
    names_for_int8_twice = [variant.name for variant in variants(["int8", "int8"])]

    assert names[:3] == [REFERENCE, NUDGED, "bfloat16"]
    assert names[3:] == ["int8", "int8, no feedback", "int4", "int4, no feedback", "int2", "int2, no feedback"]
    assert names_for_int8_twice == [REFERENCE, NUDGED, "int8", "int8, no feedback"]


@pytest.fixture
def texts(tmp_path: Path) -> Texts:
    """Forty paragraphs in each language, of which every fourth is held out."""
    paths = {language: tmp_path / f"{language}.txt" for language in TINY.languages}
    for language, path in paths.items():
        path.write_text("".join(f"{language} paragraph {number} of some length\n" for number in range(40)))
    (tmp_path / "shards").mkdir()
    corpus = Corpus(source="made up", train=paths, held_out={}, notes=(), licences={})
    return write_texts(corpus, TINY, tmp_path / "shards")


def test_a_peer_has_its_own_language_and_nothing_that_is_held_out(texts: Texts) -> None:
    for language, path, held_out in zip(TINY.languages, texts.train, texts.held_out, strict=True):
        lines = path.read_bytes().splitlines()
        assert len(lines) == len(set(lines)) == 30
        assert all(line.startswith(language.encode()) for line in lines)
        assert held_out.startswith(language.encode())
        assert len(held_out) == TINY.held_out_bytes
        assert held_out.splitlines()[0] not in lines


def test_runs_are_repeatable_and_paired(texts: Texts) -> None:
    def train_losses(variant: Variant, seed: int = 1) -> dict[int, float]:
        """Return the held-out loss by round."""
        return dict(train(TINY, texts, variant, seed=seed, rounds=5))

    float32 = Variant(name=REFERENCE, codec="float32")
    int4 = Variant(name="int4", codec="int4", block_elements=64)

    reference = train_losses(float32)
    others = [int4, replace(int4, has_feedback=False), replace(float32, is_nudged=True)]
    curves = [reference, *map(train_losses, others)]

    assert list(reference) == [0, 2, 4, 5]
    assert train_losses(float32) == reference
    assert len({curve[0] for curve in curves}) == 1, "one seed gives all variants the same initial weights"
    assert len({curve[5] for curve in curves}) == len(curves)
    assert train_losses(float32, seed=2)[0] != reference[0]


@pytest.mark.parametrize("fault", ["loud", "negated", "noise"])
@LONG
def test_guards_hold_back_one_broken_peer(texts: Texts, fault: Fault) -> None:
    """In the first rounds of a tiny model, training makes progress whatever the last of six peers sends."""
    variant = Variant(name="broken", codec="float32", peers=6, is_guarded=True, fault=fault)

    losses = dict(train(replace(TINY, inner_steps=3, sequence_length=32), texts, variant, seed=1, rounds=20))

    assert losses[20] < losses[0] - 0.5


FINAL_LOSSES_BY_SEED = {
    1: {REFERENCE: 2.0, NUDGED: 2.0, "int8": 2.02, "int8, no feedback": 2.5},
    2: {REFERENCE: 4.0, NUDGED: 4.002, "int8": 3.96, "int8, no feedback": 4.4},
}


@pytest.fixture
def document() -> Document:
    """Made-up results, in which int8 is 1 % worse than the reference with one seed, and 1 % better with the other."""
    curves = []
    for seed, final_losses in FINAL_LOSSES_BY_SEED.items():
        for name, loss in final_losses.items():
            curves.append(Curve(variant=name, seed=seed, points=((0, 8.0), (10, loss)), cpu_s=1.0))
    results = tuple(report.compare_with_float32(variant, curves, 1.0) for variant in variants(["int8"]))
    return Document(
        machine=harness.fingerprint(),
        command=run.command(["int8"], run.PARTS, Setup(), seeds=2, rounds=10),
        rounds=10,
        seeds=(1, 2),
        parameters=1,
        setup=TINY,
        corpus="made up",
        float32_spread_percent=report.spread_percent([2.0, 4.0]),
        nudge_percent=report.nudge_percent(results),
        results=results,
        curves=tuple(curves),
    )


@pytest.fixture
def without_plot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "plot", lambda document: b"")


def load_document(folder: Path) -> Document:
    return msgspec.json.decode((folder / "curves.json").read_bytes(), type=Document)


def test_differences_are_taken_seed_by_seed(document: Document) -> None:
    (int8,) = [result for result in document.results if result.variant.name == "int8"]

    assert int8.bits_per_byte == (2.02, 3.96)
    assert int8.difference_percent == pytest.approx((1.0, -1.0))
    assert int8.mean_difference_percent == pytest.approx(0.0)
    assert abs(int8.worst_difference_percent) == pytest.approx(1.0)
    assert document.nudge_percent == pytest.approx(0.05)
    assert document.float32_spread_percent == pytest.approx(100 * (4.0 - 2.0) / 3.0)


def test_the_table_judges_the_worst_seed(document: Document) -> None:
    table = render(*report.tables(document), width=120)

    assert "MISSED" in table
    assert "kept" not in table


@pytest.mark.usefixtures("without_plot")
def test_saving_keeps_earlier_results_and_replaces_only_rows_of_the_same_name(
    document: Document, tmp_path: Path
) -> None:
    row_a = CaseResult(name="a", peers=2, bytes_per_parameter=1, bits_per_byte=3, change_percent=0, spread_percent=0)
    run.save(replace(document, variants=(row_a, replace(row_a, name="b"))), tmp_path)

    run.save(replace(document, results=(), curves=(), variants=(replace(row_a, peers=4),)), tmp_path)

    saved = load_document(tmp_path)
    assert saved.results == document.results
    assert [(row.name, row.peers) for row in saved.variants] == [("b", 2), ("a", 4)]


def test_the_files_are_written(document: Document, tmp_path: Path) -> None:
    run.save(document, tmp_path / "new")

    assert load_document(tmp_path / "new") == document
    picture = (tmp_path / "new" / "curves.png").read_bytes()
    assert picture.startswith(b"\x89PNG")
    assert picture == report.plot(document)


def test_the_command_that_is_recorded_is_one_the_command_line_takes() -> None:
    argv = run.command(["int8", "int4"], ["codecs"], MILLION, seeds=3, rounds=200).split()

    assert argv[:3] == ["tapestry", "bench", "curves"]
    assert "--full" in argv
    assert CliRunner().invoke(app, [*argv[2:], "--help"]).exit_code == 0
    assert CliRunner().invoke(app, ["curves", "--codec", "int5"]).exit_code == 2


def test_committed_curves_meet_the_targets() -> None:
    document = load_document(RESULTS)

    assert document.rounds == 200
    assert len(set(document.seeds)) == 3
    assert BAR_PERCENT == {"int8": 0.3, "int4": 1.0, "int2": 0.5}
    results = {result.variant.name: result for result in document.results}
    for codec, max_difference_percent in BAR_PERCENT.items():
        result = results[codec]
        assert result == report.compare_with_float32(result.variant, document.curves, result.bytes_per_element)
        assert len(result.difference_percent) == 3
        assert max(map(abs, result.difference_percent)) <= max_difference_percent


@pytest.mark.usefixtures("without_plot")
def test_a_file_without_a_commit_loads_and_its_rows_get_no_newer_one(document: Document, tmp_path: Path) -> None:
    old_fields = msgspec.to_builtins(document)
    del old_fields["commit"]
    (tmp_path / "curves.json").write_bytes(msgspec.json.encode(old_fields))

    run.save(replace(document, commit="aaaaaaa", results=(), curves=()), tmp_path)
    assert load_document(tmp_path).commit == "unknown, aaaaaaa"

    # Once all rows are replaced, only the new commit is named.
    run.save(replace(document, commit="bbbbbbb"), tmp_path)
    assert load_document(tmp_path).commit == "bbbbbbb"
