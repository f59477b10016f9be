"""The simulated round against a dense mean, the pairing of trainings, and a training small enough for a test."""

import io
from pathlib import Path

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.console import Console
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

COMMITTED = Path(__file__).parents[3] / "benchmarks/results/curves.json"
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


def _updates(peers: int, elements: int, seed: int) -> list[Vector]:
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
    x_PN = _updates(peers, elements, seed)
    averaged = all_reduce(Grid(elements, 128), make_codec(codec, 64), x_PN, round_number)
    accounted_N = peers * averaged.mean_F + np.sum(averaged.residuals_MF, axis=0)
    np.testing.assert_allclose(accounted_N, np.sum(x_PN, axis=0), atol=1e-4)


def test_float32_gives_the_dense_mean_and_keeps_nothing() -> None:
    x_PN = _updates(4, 1000, seed=7)
    averaged = all_reduce(Grid(1000, 64), make_codec("float32", 1), x_PN, 1)
    np.testing.assert_allclose(averaged.mean_F, np.mean(x_PN, axis=0), atol=1e-6)
    assert not np.any(averaged.residuals_MF)


def test_int4_is_near_the_mean_and_leaves_residuals() -> None:
    x_PN = _updates(4, 1024, seed=8)
    averaged = all_reduce(Grid(1024, 256), make_codec("int4", 64), x_PN, 1)
    error = np.sqrt(np.mean((averaged.mean_F - np.mean(x_PN, axis=0)) ** 2))
    assert 0.01 < error < 0.15
    assert all(residual_N.any() for residual_N in averaged.residuals_MF)


@pytest.mark.parametrize("round_number", [1, 2, 3])
def test_owner_counts_its_own_part_exactly_and_ownership_rotates(round_number: int) -> None:
    peers = 3
    lone = 1
    grid = Grid(6 * 64, 64)
    x_PN = [np.zeros(grid.elements, np.float32) for _ in range(peers)]
    x_PN[lone] = _updates(1, grid.elements, seed=round_number)[0]
    averaged = all_reduce(grid, make_codec("int8", 64), x_PN, round_number)
    for chunk in range(grid.chunks):
        losers = {peer for peer in range(peers) if averaged.residuals_MF[peer][grid.bounds(chunk)].any()}
        owner = (chunk + round_number) % peers
        assert losers <= {lone, owner}
        if owner == lone:
            lost_n = averaged.residuals_MF[lone][grid.bounds(chunk)]
            mean_n = x_PN[lone][grid.bounds(chunk)] / np.float32(peers)
            np.testing.assert_allclose(lost_n, peers * (mean_n - averaged.mean_F[grid.bounds(chunk)]), atol=1e-6)


def test_the_learning_rate_rises_then_falls_and_never_reaches_zero() -> None:
    rates = [Setup().inner_lr_at(number, 200) for number in range(1, 201)]
    peak = rates.index(max(rates))
    assert max(rates) == Setup().inner_lr
    assert peak + 1 == 10
    assert rates[: peak + 1] == sorted(rates[: peak + 1])
    assert rates[peak:] == sorted(rates[peak:], reverse=True)
    assert 0 < rates[-1] < rates[peak] / 100


def test_variants_hold_the_reference_its_twin_and_the_contrasts() -> None:
    names = [variant.name for variant in variants(CODECS)]
    contrasts = [f"{codec}, no feedback" for codec in ("int8", "int4", "int2")]
    assert names == [REFERENCE, NUDGED, "bfloat16", "int8", contrasts[0], "int4", contrasts[1], "int2", contrasts[2]]
    assert [variant.name for variant in variants(["int8", "int8"])] == [REFERENCE, NUDGED, "int8", contrasts[0]]


def _corpus(folder: Path) -> Corpus:
    train_paths: dict[str, Path] = {}
    for language in TINY.languages:
        train_paths[language] = folder / f"{language}.txt"
        lines = [f"{language} paragraph {number} of some length\n" for number in range(40)]
        train_paths[language].write_text("".join(lines))
    return Corpus(source="made up", train=train_paths, held_out={}, notes=(), licences={})


def _texts(folder: Path) -> Texts:
    shards = folder / "shards"
    shards.mkdir()
    return write_texts(_corpus(folder), TINY, shards)


def test_a_peer_has_its_own_language_and_nothing_that_is_held_out(tmp_path: Path) -> None:
    texts = _texts(tmp_path)
    for language, path, held_out in zip(TINY.languages, texts.train, texts.held_out, strict=True):
        lines = path.read_bytes().splitlines()
        assert len(lines) == len(set(lines)) == 30
        assert all(line.startswith(language.encode()) for line in lines)
        assert held_out.startswith(language.encode())
        assert len(held_out) == TINY.held_out_bytes
        assert held_out.splitlines()[0] not in lines


def _points(texts: Texts, variant: Variant, seed: int = 1) -> tuple[tuple[int, float], ...]:
    return train(TINY, texts, variant, seed=seed, rounds=5)


def test_runs_are_repeatable_and_paired(tmp_path: Path) -> None:
    texts = _texts(tmp_path)
    exact = Variant(name=REFERENCE, codec="float32")
    coarse = Variant(name="int4", codec="int4", block_elements=64)
    reference = _points(texts, exact)
    assert [number for number, _ in reference] == [0, 2, 4, 5]
    assert _points(texts, exact) == reference
    curves_of_1 = [
        reference,
        _points(texts, coarse),
        _points(texts, replace(coarse, has_feedback=False)),
        _points(texts, replace(exact, is_nudged=True)),
    ]
    assert len({points[0] for points in curves_of_1}) == 1  # the same initial weights
    assert len({points[-1] for points in curves_of_1}) == 4
    assert _points(texts, exact, seed=2)[0] != reference[0]


def _document() -> Document:
    losses = {REFERENCE: (2.0, 4.0), NUDGED: (2.0, 4.002), "int8": (2.02, 3.96), "int8, no feedback": (2.5, 4.4)}
    runs = tuple(
        Curve(variant=name, seed=seed, points=((0, 8.0), (10, final)), cpu_s=1.0)
        for seed in (1, 2)
        for name, finals in losses.items()
        for final in [finals[seed - 1]]
    )
    results = tuple(report.compare_with_float32(variant, runs, 1.0) for variant in variants(["int8"]))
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
        curves=runs,
    )


def test_differences_are_taken_seed_by_seed() -> None:
    document = _document()
    int8 = next(one for one in document.results if one.variant.name == "int8")
    assert int8.bits_per_byte == (2.02, 3.96)
    assert int8.difference_percent == pytest.approx((1.0, -1.0))
    assert int8.mean_difference_percent == pytest.approx(0.0)
    assert abs(int8.worst_difference_percent) == pytest.approx(1.0)
    assert document.nudge_percent == pytest.approx(0.05)
    assert document.float32_spread_percent == pytest.approx(200 / 3)


def test_the_table_judges_the_worst_seed() -> None:
    text = io.StringIO()
    Console(file=text, width=120).print(*report.tables(_document()))
    assert "MISSED" in text.getvalue()
    assert "kept" not in text.getvalue()


@pytest.mark.parametrize("fault", ["", "loud", "negated", "noise"])
@LONG
def test_guards_hold_back_one_broken_peer(tmp_path: Path, fault: Fault) -> None:
    """In the first rounds of a tiny model, training makes progress whatever the last of six peers gives."""
    texts = _texts(tmp_path)
    broken = Variant(name="broken", codec="float32", peers=6, is_guarded=True, fault=fault)
    longer = replace(TINY, inner_steps=3, sequence_length=32)
    first, *_, last = train(longer, texts, broken, seed=1, rounds=20)
    assert last[1] < first[1] - 0.5


def test_saving_keeps_earlier_results(tmp_path: Path) -> None:
    row = CaseResult(name="a", peers=2, bytes_per_parameter=1, bits_per_byte=3, change_percent=0, spread_percent=0)
    before = replace(_document(), variants=(row, replace(row, name="b")))
    run.save(before, tmp_path)
    run.save(replace(before, results=(), curves=(), variants=(replace(row, peers=4),)), tmp_path)
    after = msgspec.json.decode((tmp_path / "curves.json").read_bytes(), type=Document)
    assert after.results == before.results
    assert [(one.name, one.peers) for one in after.variants] == [("b", 2), ("a", 4)]


def test_the_files_are_written(tmp_path: Path) -> None:
    document = _document()
    run.save(document, tmp_path / "new")
    assert msgspec.json.decode((tmp_path / "new" / "curves.json").read_bytes(), type=Document) == document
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
    document = msgspec.json.decode(COMMITTED.read_bytes(), type=Document)
    assert document.rounds == 200
    assert len(set(document.seeds)) == 3
    assert BAR_PERCENT == {"int8": 0.3, "int4": 1.0, "int2": 0.5}
    results = {one.variant.name: one for one in document.results}
    for name, bar_percent in BAR_PERCENT.items():
        one = results[name]
        assert one == report.compare_with_float32(one.variant, document.curves, one.bytes_per_element), (
            "by its own curves"
        )
        assert len(one.difference_percent) == 3
        assert max(map(abs, one.difference_percent)) <= bar_percent


def test_a_file_without_a_commit_loads_and_its_rows_get_no_newer_one(tmp_path: Path) -> None:
    old = msgspec.to_builtins(_document())
    path = tmp_path / "curves.json"
    del old["commit"]
    path.write_bytes(msgspec.json.encode(old))
    run.save(replace(_document(), commit="aaaaaaa", results=(), curves=()), tmp_path)
    assert msgspec.json.decode(path.read_bytes())["commit"] == "unknown, aaaaaaa"
    run.save(replace(_document(), commit="bbbbbbb"), tmp_path)
    assert msgspec.json.decode(path.read_bytes())["commit"] == "bbbbbbb"
