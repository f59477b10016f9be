"""`tapestry bench scaling`: stacked trainers, unequal and absent peers, its two searches, and a toy-sized run."""

import asyncio
import json
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace
from typer.testing import CliRunner

from benchmarks.cli import app
from benchmarks.home.charters import draft
from benchmarks.scaling import baselines, measure, pool, report, setting, swarms
from benchmarks.scaling.jobs import SIZES, BaselineJob, Size, SwarmJob
from benchmarks.scaling.training import Batch, Swarm, Trainers, train_data_parallel, train_swarm
from benchmarks.scaling.worth import (
    MAX_TRIALS,
    Tuning,
    Worth,
    against_better_optimizer,
    search_worth,
    tune,
)
from peers.demo.text.store import Corpus
from peers.models.loss import causal_loss
from peers.models.model import build
from peers.training.inner_optimizer import inner_optimizer
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov, Recipe, Reduce, Training, Weights
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.errors import UsageError
from swarm.vector.flatten import named_parameters
from tests.long import LONG

TOY = Size(
    hidden_size=8,
    intermediate_size=8,
    layers=1,
    heads=1,
    initializer_range=0.3,
    batch_size=2,
    sequence_length=8,
    steps=8,
    held_out_bytes=128,
)
ONES = Tuning(1, 1, 1)
TRAINING = Training(batch_size=2, sequence_length=8, inner_lr=0.01, recipe=Recipe(max_grad_norm=1.0), round_seconds=1)


def _batches(peer: int) -> Iterator[Batch]:
    random = np.random.default_rng(peer)
    while True:
        yield random.integers(256, size=(2, 9))


def _flat(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in named_parameters(model).values()])


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_stacked_trainers_step_like_single_ones(optimizer: str) -> None:
    """With a head of its own, which Muon must leave to AdamW. Peers that sit a step out keep weights and moments."""
    config_json = json.dumps(json.loads(TOY.config_json) | {"tie_word_embeddings": False})
    training = replace(TRAINING, recipe=replace(TRAINING.recipe, optimizer=optimizer))
    trainers = Trainers(build(config_json), training, 3)
    turns = ([0, 1, 2], [2], [0, 2])
    streams = [_batches(peer) for peer in range(3)]
    gradients = list(trainers.gradients([0, 1, 2], [next(_batches(peer)) for peer in range(3)]))
    for peers in turns:
        trainers.step(peers, [next(streams[peer]) for peer in peers], training.inner_lr)
    for peer in range(3):
        model = build(config_json)
        batches = _batches(peer)
        inner = inner_optimizer(model, training)
        before_N = _flat(model)
        for step in range(sum(peer in peers for peers in turns)):
            causal_loss(model, torch.from_numpy(next(batches))).backward()
            if step == 0:
                single_N = torch.cat([each.grad.flatten() for each in named_parameters(model).values()])
                torch.testing.assert_close(gradients[peer], single_N)
            assert torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0) > 1
            inner.step()
            inner.zero_grad()
        share = 0.05 if optimizer == "muon" else 1e-3  # Muon may multiply in bf16
        assert (trainers.weights_MN[peer] - _flat(model)).norm() < share * (_flat(model) - before_N).norm()


def test_a_large_batch_in_several_passes_gives_the_mean_of_the_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    batches = [next(_batches(peer)) for peer in range(3)]
    each = Trainers(build(TOY.config_json), TRAINING, 3).gradients([0, 1, 2], batches)
    monkeypatch.setattr("benchmarks.scaling.training._PASS_ELEMENTS", 20_000)
    (whole_N,) = Trainers(build(TOY.config_json), TRAINING, 1).gradients([0], [np.concatenate(batches)])
    torch.testing.assert_close(whole_N, torch.stack(list(each)).mean(0))


def test_a_lone_peer_with_plain_rounds_trains_like_one_replica() -> None:
    training = replace(TRAINING, inner_steps=2, recipe=Recipe(warmup_steps=3))
    plain = {"outer": Nesterov(lr=1.0, momentum=0.0), "reduce": Reduce(codec="float32")}
    charter = replace(draft(TOY.parameters), training=training, **plain)
    peer = build(TOY.config_json)
    replica = build(TOY.config_json)
    train_swarm(peer, charter, Swarm(speeds=(1.0,), rounds=6, delay_steps=1), _batches)
    train_data_parallel(replica, training, 1, 12, _batches)
    torch.testing.assert_close(_flat(peer), _flat(replica))
    assert not torch.equal(_flat(peer), _flat(build(TOY.config_json)))


def _counting(speeds: Sequence[Fraction], fragments: int = 1) -> DiLoCo:
    """Each step adds 1 to all weights of its peer. A round has 8 steps, and the outer step is the plain mean."""
    charter = replace(
        draft(2),
        training=Training(inner_steps=8 * fragments, fragments=fragments),
        outer=Nesterov(lr=1.0, momentum=0.0),
        reduce=Reduce(codec="float32", chunk_elements=1),
        weights=Weights(policy="tokens"),
    )

    def inner_step(_round: int, ending: Sequence[Replica]) -> None:
        for replica in ending:
            replica.load(replica.weights() + 1)

    replicas = [Replica(str(peer), torch.zeros(2), speed) for peer, speed in enumerate(speeds)]
    return DiLoCo(run=Run(charter), base_N=np.zeros(2, np.float32), replicas=replicas, inner_step=inner_step)


def test_a_slow_peer_weighs_by_its_tokens_and_gives_nothing_without_a_step() -> None:
    run = _counting([Fraction(1), Fraction(1, 10)])
    moves = []
    for number in range(1, 7):
        before = run.base_N[0]
        run.round(number, run.replicas)
        moves.append(run.base_N[0] - before)
    assert moves == pytest.approx([8, *[(8 * 8 + 1) / 9] * 4, 8])


def test_a_peer_that_is_away_comes_back_on_the_current_base() -> None:
    run = _counting([Fraction(1)] * 2, fragments=2)
    stays, leaves = run.replicas
    run.round(1, [stays, leaves])
    run.round(2, [stays])
    assert leaves.weights().tolist() == run.base_N.tolist() == [8, 16]
    run.round(3, [stays, leaves])
    assert run.base_N.tolist() == [8 + (16 + 8) / 2, 16]


def test_a_third_is_missing_on_average_and_changes_every_four_rounds() -> None:
    swarm = replace(Swarm(speeds=(1.0,) * 8, rounds=120, delay_steps=6), missing_share=1 / 3)
    assert swarm.total_speed == pytest.approx(16 / 3)
    assert swarm.present(1) == swarm.present(4) != swarm.present(5)


@pytest.mark.parametrize("first", [1.0, 16.0])
@pytest.mark.parametrize(
    ("bits", "worth"),
    [
        (3.5, Worth(2**1.5)),
        (2.0, Worth(8)),
        (5.25, Worth(2**-0.25)),
        (0.5, Worth(16, "at least")),
        (7, Worth(0.5, "at most")),
    ],
)
def test_worth_is_interpolated_in_the_logarithm_and_never_extrapolated(first: float, bits: float, worth: Worth) -> None:
    async def loss_of(replicas: float) -> float:
        return 5 - math.log2(replicas)

    found = asyncio.run(search_worth(bits, loss_of, first_replicas=first, min_replicas=0.5, max_replicas=16))
    assert (found.replicas, found.bound) == (pytest.approx(worth.replicas), worth.bound)


def test_bounds_survive_means_and_the_choice_of_the_better_optimizer() -> None:
    assert against_better_optimizer([Worth(16, "at least"), Worth(4)]) == Worth(4)
    assert against_better_optimizer([Worth(1), Worth(1, "at most")]) == Worth(1, "at most")
    assert str(Worth.mean([Worth(16, "at least"), Worth(12)])) == "at least 14.0"


@pytest.mark.parametrize(("optimum", "rates"), [(1, [0.5, 1, 2]), (4, [0.5, 1, 2, 4, 8]), (0.5, [0.25, 0.5, 1, 2])])
def test_a_best_rate_has_two_worse_neighbours(optimum: float, rates: list[float]) -> None:
    found = asyncio.run(tune(lambda one: asyncio.sleep(0, abs(math.log2(one.rate / optimum))), ONES, [["rate"]]))
    assert ([one.rate for one in found.tried], found.best.rate, found.is_bracketed) == (rates, optimum, True)


def test_search_revisits_a_parameter_whose_optimum_has_moved() -> None:
    async def loss_at(one: Tuning) -> float:
        ratios = one.rate / one.replicas, one.weight_decay * 2, (one.replicas / 4) ** 2
        return sum(math.log2(ratio) ** 2 for ratio in ratios)

    found = asyncio.run(tune(loss_at, ONES, [["rate"], ["weight_decay"], ["replicas"]]))
    assert (found.best, found.is_bracketed) == (Tuning(4, 0.5, 4), True)


def test_a_search_without_a_best_rate_ends_and_says_so() -> None:
    found = asyncio.run(tune(lambda one: asyncio.sleep(0, 1 / one.rate), ONES, [["rate"]]))
    assert len(found.tried) == MAX_TRIALS
    assert not found.is_bracketed


def _result(name: str, peers: int, *seeds: tuple[float, float]) -> report.Result:
    each = tuple(report.SeedResult(0, bits, Worth(worth), Worth(worth), Worth(worth)) for bits, worth in seeds)
    means = {"bits_per_byte": 0.0, "worth": 0.0, "worth_bound": "", "worth_against_adamw": 0.0, "adamw_bound": ""}
    shape = {"total_speed": 1, "inner_steps": 1, "outer_steps": 1, "tokens": ()}
    return report.Result(name=name, peers=peers, optimizer="", rate=1, tried=(), seeds=each, **means, **shape)


@pytest.mark.parametrize(("bits", "is_met"), [(2.009, True), (2.011, False)])
def test_contiguous_fragments_may_cost_half_a_per_cent(bits: float, is_met: bool) -> None:
    rows = [_result(swarms.CONTIGUOUS, 8, (bits, 7.0)), _result("defaults", 8, (2.0, 7.0))]
    assert report.bars(rows, is_long=True)[0].is_met == is_met


def test_target_is_met_only_if_every_seed_meets_it() -> None:
    rows = [
        _result("defaults", 8, (2.5, 7.0), (2.5, 5.9)),
        _result("0.9", 8, (3.0, 2.0), (3.0, 3.4)),
        _result("defaults", 32, (2.0, 13.0), (2.4, 17.0)),
        _result("0.9", 32, (2.1, 6.6), (2.5, 4.0)),
    ]
    assert [bar.is_met for bar in report.bars(rows, is_long=True)] == [True, False, False, True]
    rows.append(_result("0.8", 8, (3.0, 2.0), (3.0, 3.9)))
    rows.append(_result("8 plus 8 at a tenth of the speed", 16, (2.0, 1.0), (2.501, 1.0)))
    assert [bar.is_met for bar in report.bars(rows, is_long=False)] == [True, True, False, True, True]


def test_cache_key_covers_the_source_modules_that_decide_a_result() -> None:
    """A module that has moved must not drop out of the key unnoticed."""
    assert len({pool._digest(name) for name in pool.SWARM_SOURCES}) == len(pool.SWARM_SOURCES)
    with pytest.raises(ModuleNotFoundError):
        pool._digest("swarm.vector.gone")


@pytest.fixture
def toy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command with a toy model and text, in this process."""
    text = tmp_path / "text"
    text.write_text("Un peer apprend, et les autres aussi.\n" * 100)
    texts = {"fr": text, "id": text}
    corpus = Corpus(source="made up", train=texts, held_out=texts, notes=(), licences={})
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(setting, "prepare", lambda *_: corpus)
    monkeypatch.setattr(pool, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    monkeypatch.setitem(SIZES, "short", TOY)


@pytest.mark.usefixtures("toy")
def test_the_setting_is_that_of_the_public_run() -> None:
    small = setting.Setting.for_new_model(SIZES["large"], ["fr"], print)
    assert (small.rounds, small.defaults.training.round_steps, small.delay_steps) == (80, 8, 6)
    assert Run(small.defaults).fragments.count == 4
    assert 32 <= Run(small.defaults).grid.chunks <= 36
    assert small.defaults.model.parameters == len(_flat(build(SIZES["large"].config_json)))
    old = small.release_0_8
    assert (old.training.recipe.optimizer, old.training.inner_lr, old.weights.policy) == ("adamw", 2e-3, "uniform")
    assert (old.outer, old.reduce.codec, old.training.inner_steps) == (Nesterov(lr=1.4, momentum=0.0), "int2", 32)


@pytest.mark.usefixtures("toy")
def test_long_swarms_have_equal_tokens_and_480_outer_steps_and_hold_out_their_own_text(tmp_path: Path) -> None:
    size = SIZES["long"]
    long = setting.Setting.for_new_model(size, ["fr"], print)
    for row in (row for peers in measure.PEERS for row in swarms.long_rows(long, size, peers, is_rough=True)):
        swarm = row.swarm
        training = row.charter.training
        assert swarm.total_speed * swarm.rounds * training.round_steps == pytest.approx(size.steps, rel=0.002)
        assert swarm.rounds / training.fragments >= 480 or row.name.startswith((swarms.PUBLIC, swarms.NIGHTS))
        late = 0 if row.name == swarms.CEILING else 1 / 2 if row.name.startswith(swarms.LATE) else 6 / 32
        assert swarm.delay_steps / training.inner_steps == late
        assert training.batch_size * training.sequence_length == 256
    held_out, train = (Path(path).read_bytes() for path in (*long.task.held_out, *long.task.train))
    assert held_out
    assert train
    assert held_out + train == (tmp_path / "text").read_bytes()
    assert SIZES["long-large"].parameters >= 10 * size.parameters


@LONG
@pytest.mark.usefixtures("toy")
def test_long_worth_is_in_tokens_of_a_tuned_baseline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Made-up losses: a swarm learns from three quarters of its tokens, and only one baseline from all of them."""

    def trained(job: SwarmJob | BaselineJob) -> pool.Trained:
        if isinstance(job, SwarmJob):
            return pool.Trained((20 - math.log2(0.75 * SIZES["long"].steps),) * (len(job.scored_rounds) + 1), 0)
        ratios = (
            job.replicas / 16,
            job.training.inner_lr / job.replicas / 0.00025,
            job.training.inner_weight_decay / 0.05,
        )
        wasted = sum(abs(math.log2(ratio)) for ratio in ratios) + (job.training.recipe.optimizer == "adamw")
        return pool.Trained((20 - math.log2(job.steps * job.replicas) + wasted,), 0)

    monkeypatch.setattr(pool, "_train", trained)
    document = measure.run([8, 32], (), (), size="long", is_rough=False, device_choice=None, notify=print)
    assert [row.worth for row in document.results] == pytest.approx([6] * 5 + [24] * 2)
    assert {(one.replicas, one.rate, one.weight_decay) for one in document.baselines} == {(16, 0.004, 0.05)}
    assert {row.adamw_bound for row in document.results} == {"at least"}

    large = measure.run([8], (), (), size="long-large", is_rough=False, device_choice=None, notify=print)
    quarter, *larger = large.baselines[-3:]
    assert len(quarter.tried) > 1
    assert [len(one.tried) for one in larger] == [1, 1]
    assert {(one.replicas, one.rate) for one in larger} == {(quarter.replicas, quarter.rate)}


@LONG
@pytest.mark.usefixtures("toy")
def test_the_command_measures_and_then_reads_its_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(baselines, "_MAX_REPLICAS", 4)
    first = CliRunner().invoke(app, ["scaling", "--size", "small", "--peers", "8", "--json"], catch_exceptions=False)
    document = msgspec.json.decode(first.stdout, type=report.Document)
    rows = [(row.name, row.peers) for row in document.results]
    assert rows[:4] == [("defaults", 8), ("0.9", 8), ("0.8", 8), ("0.8, best rate", 8)]
    assert len(rows) == 7
    assert len({row.bits_per_byte for row in document.results[2:]}) == 5
    assert all(0 < row.worth <= row.worth_against_adamw for row in document.results)
    assert {one.optimizer for one in document.baselines} == {"adamw", "muon"}
    assert (document.command, document.cached_trainings) == ("tapestry bench scaling --size short --peers 8", 0)

    monkeypatch.setattr(pool, "_train", lambda job: pytest.fail(f"{job.label} is trained again"))
    again = CliRunner().invoke(
        app, ["scaling", "--size", "short", "--peers", "8", "--out", str(tmp_path)], catch_exceptions=False
    )
    assert all(bar.text in again.stdout for bar in document.bars)
    assert len(document.bars) == 3
    assert (
        msgspec.json.decode((tmp_path / "scaling.json").read_bytes(), type=report.Document).results == document.results
    )
    assert (tmp_path / "scaling.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.usefixtures("toy")
def test_wrong_options_are_refused_before_any_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(setting, "Pool", lambda *_: pytest.fail("trainings have begun"))
    for argv in (["--peers", "0"], ["--peers", "8", "--peers", "65"], ["--seed", "-1"], ["--size", "huge"]):
        assert CliRunner().invoke(app, ["scaling", *argv]).exit_code == 2
    for argv, advice in (
        (["--full"], "--device cpu"),
        (["--full", "--size", "large"], "leave out --size"),
        (["--rough", "--size", "short"], "leave it out"),
        (["--adopt", "any", "--size", "long"], "take --size short"),
        (["--language", "xx"], "take fr, id"),
        (["--out", str(tmp_path / "text/below")], "another folder"),
    ):
        with pytest.raises(UsageError, match=advice):
            CliRunner().invoke(app, ["scaling", *argv], catch_exceptions=False)
