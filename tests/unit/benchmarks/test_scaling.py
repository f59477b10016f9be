"""`tapestry bench scaling` finds out what a swarm is worth, by simulating its training of a tiny model.

A swarm's *worth* is the number of data-parallel *replicas* with which an ordinary, tuned training, the *baseline*,
reaches the same loss, in bits per byte. To be quick, `Trainers` steps the models of many peers as one stacked tensor.
Each measured swarm is a *row* of the report, and the report's targets are called *bars*.
"""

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
FIRST_GUESS = Tuning(rate=1, weight_decay=1, replicas=1)
TRAINING = Training(batch_size=2, sequence_length=8, inner_lr=0.01, recipe=Recipe(max_grad_norm=1.0), round_seconds=1)
PLAIN_MEAN = Nesterov(lr=1.0, momentum=0.0)


def random_batches(peer: int) -> Iterator[Batch]:
    random = np.random.default_rng(peer)
    while True:
        yield random.integers(256, size=(TRAINING.batch_size, TRAINING.sequence_length + 1))


def flat_weights(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in named_parameters(model).values()])


@pytest.mark.parametrize(("optimizer", "tolerance"), [("adamw", 1e-3), ("muon", 0.05)])  # Muon may multiply in bf16
def test_stacked_trainers_step_like_single_ones(optimizer: str, tolerance: float) -> None:
    # The model has an output layer of its own, which Muon must leave to AdamW. Some peers sit some steps out.
    config_json = json.dumps(json.loads(TOY.config_json) | {"tie_word_embeddings": False})
    training = replace(TRAINING, recipe=replace(TRAINING.recipe, optimizer=optimizer))
    all_peers = [0, 1, 2]
    peers_by_step = [all_peers, [2], [0, 2]]

    trainers = Trainers(build(config_json), training, len(all_peers))
    first_gradients = list(trainers.gradients(all_peers, [next(random_batches(peer)) for peer in all_peers]))
    streams = [random_batches(peer) for peer in all_peers]
    for peers in peers_by_step:
        trainers.step(peers, [next(streams[peer]) for peer in peers], training.inner_lr)

    for peer in all_peers:
        model = build(config_json)
        initial_weights = flat_weights(model)
        batches = random_batches(peer)
        inner = inner_optimizer(model, training)
        own_steps = sum(peer in peers for peers in peers_by_step)
        for step in range(own_steps):
            causal_loss(model, torch.from_numpy(next(batches))).backward()
            if step == 0:
                gradient = torch.cat([parameter.grad.flatten() for parameter in named_parameters(model).values()])
                torch.testing.assert_close(first_gradients[peer], gradient)
            assert torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0) > 1, "clipping has an effect"
            inner.step()
            inner.zero_grad()
        distance_moved = (flat_weights(model) - initial_weights).norm()
        assert (trainers.weights_MN[peer] - flat_weights(model)).norm() < tolerance * distance_moved


def test_a_large_batch_in_several_passes_gives_the_mean_of_the_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    batches = [next(random_batches(peer)) for peer in range(3)]
    replica_gradients = list(Trainers(build(TOY.config_json), TRAINING, 3).gradients([0, 1, 2], batches))
    monkeypatch.setattr("benchmarks.scaling.training._PASS_ELEMENTS", 20_000)

    (gradient,) = Trainers(build(TOY.config_json), TRAINING, 1).gradients([0], [np.concatenate(batches)])

    torch.testing.assert_close(gradient, torch.stack(replica_gradients).mean(0))


def test_a_lone_peer_with_plain_rounds_trains_like_one_replica() -> None:
    rounds = 6
    training = replace(TRAINING, inner_steps=2, recipe=Recipe(warmup_steps=3))
    charter = replace(draft(TOY.parameters), training=training, outer=PLAIN_MEAN, reduce=Reduce(codec="float32"))
    peer = build(TOY.config_json)
    replica = build(TOY.config_json)

    train_swarm(peer, charter, Swarm(speeds=(1.0,), rounds=rounds, delay_steps=1), random_batches)
    train_data_parallel(replica, training, 1, rounds * training.inner_steps, random_batches)

    torch.testing.assert_close(flat_weights(peer), flat_weights(replica))
    assert not torch.equal(flat_weights(peer), flat_weights(build(TOY.config_json)))


def make_counting_swarm(speeds: Sequence[Fraction], fragments: int = 1) -> DiLoCo:
    """Return a swarm whose steps add 1 to both of its weights. A peer of speed 1 makes 8 steps in a round."""
    charter = replace(
        draft(2),
        training=Training(inner_steps=8 * fragments, fragments=fragments),
        outer=PLAIN_MEAN,
        reduce=Reduce(codec="float32", chunk_elements=1),
        weights=Weights(policy="tokens"),
    )

    def add_one(_round: int, stepping: Sequence[Replica]) -> None:
        for replica in stepping:
            replica.load(replica.weights() + 1)

    replicas = [Replica(str(peer), torch.zeros(2), speed) for peer, speed in enumerate(speeds)]
    return DiLoCo(run=Run(charter), base_N=np.zeros(2, np.float32), replicas=replicas, inner_step=add_one)


def test_a_slow_peer_weighs_by_its_tokens_and_gives_nothing_without_a_step() -> None:
    swarm = make_counting_swarm([Fraction(1), Fraction(1, 10)])

    changes = []
    for round_number in range(1, 7):
        before = swarm.base_N[0]
        swarm.round(round_number, swarm.replicas)
        changes.append(swarm.base_N[0] - before)

    # The slow peer makes 0.8 steps a round, so it finishes none in rounds 1 and 6, and one in each other round.
    weighted_mean = (8 * 8 + 1 * 1) / (8 + 1)
    assert changes == pytest.approx([8] + [weighted_mean] * 4 + [8])


def test_a_peer_that_is_away_comes_back_on_the_current_base() -> None:
    swarm = make_counting_swarm([Fraction(1)] * 2, fragments=2)  # rounds average the two weights in turn
    steady, visitor = swarm.replicas

    swarm.round(1, [steady, visitor])
    swarm.round(2, [steady])
    assert visitor.weights().tolist() == swarm.base_N.tolist() == [8, 16]

    # Since the first weight's last turn, one peer has made 16 steps, and the other 8.
    swarm.round(3, [steady, visitor])
    assert swarm.base_N.tolist() == [8 + (16 + 8) / 2, 16]


def test_a_third_is_missing_on_average_and_changes_every_four_rounds() -> None:
    swarm = Swarm(speeds=(1.0,) * 8, rounds=120, delay_steps=6, missing_share=1 / 3)

    assert swarm.total_speed == pytest.approx(8 * 2 / 3)
    assert swarm.present(1) == swarm.present(4) != swarm.present(5)


@pytest.mark.parametrize("first_replicas", [1.0, 16.0])
@pytest.mark.parametrize(
    ("swarm_loss", "expected"),
    [
        (3.5, Worth(2**1.5)),
        (2.0, Worth(8)),
        (5.25, Worth(2**-0.25)),
        (0.5, Worth(16, "at least")),
        (7, Worth(0.5, "at most")),
    ],
)
def test_worth_is_interpolated_in_the_logarithm_and_never_extrapolated(
    first_replicas: float, swarm_loss: float, expected: Worth
) -> None:
    async def baseline_loss(replicas: float) -> float:
        return 5 - math.log2(replicas)

    search = search_worth(swarm_loss, baseline_loss, first_replicas=first_replicas, min_replicas=0.5, max_replicas=16)
    worth = asyncio.run(search)

    assert worth.replicas == pytest.approx(expected.replicas)
    assert worth.bound == expected.bound


def test_bounds_survive_means_and_the_choice_of_the_better_optimizer() -> None:
    assert against_better_optimizer([Worth(16, "at least"), Worth(4)]) == Worth(4)
    assert against_better_optimizer([Worth(1), Worth(1, "at most")]) == Worth(1, "at most")
    assert str(Worth.mean([Worth(16, "at least"), Worth(12)])) == "at least 14.0"


@pytest.mark.parametrize(("optimum", "rates"), [(1, [0.5, 1, 2]), (4, [0.5, 1, 2, 4, 8]), (0.5, [0.25, 0.5, 1, 2])])
def test_a_best_rate_has_two_worse_neighbours(optimum: float, rates: list[float]) -> None:
    async def loss_at(tuning: Tuning) -> float:
        return abs(math.log2(tuning.rate / optimum))

    search = asyncio.run(tune(loss_at, FIRST_GUESS, [{"rate": 2}]))

    assert [tuning.rate for tuning in search.tried] == rates
    assert search.best.rate == optimum
    assert search.is_bracketed


def test_search_revisits_a_parameter_whose_optimum_has_moved() -> None:
    async def loss_at(tuning: Tuning) -> float:
        """The best rate equals the number of replicas, which is tuned after it."""
        ratios = [tuning.rate / tuning.replicas, tuning.weight_decay / 0.5, (tuning.replicas / 4) ** 2]
        return sum(math.log2(ratio) ** 2 for ratio in ratios)

    search = asyncio.run(tune(loss_at, FIRST_GUESS, [{"rate": 2}, {"weight_decay": 2}, {"replicas": 2}]))

    assert search.best == Tuning(rate=4, weight_decay=0.5, replicas=4)
    assert search.is_bracketed


def test_a_diagonal_axis_follows_a_valley_that_stops_the_single_ones() -> None:
    async def loss_at(tuning: Tuning) -> float:
        """A higher rate helps, but only while its product with the weight decay stays the same."""
        product_error = abs(math.log2(tuning.rate * tuning.weight_decay))
        rate_error = abs(math.log2(tuning.rate / 4))
        return 1 + 2 * product_error + rate_error

    start = Tuning(rate=1, weight_decay=1, replicas=1)
    single_axes = [{"rate": 2}, {"weight_decay": 2}]
    diagonal = {"rate": 2, "weight_decay": 0.5}

    without_diagonal = asyncio.run(tune(loss_at, start, single_axes))
    with_diagonal = asyncio.run(tune(loss_at, start, [*single_axes, diagonal]))

    assert without_diagonal.best == start
    assert with_diagonal.best == Tuning(rate=4, weight_decay=0.25, replicas=1)
    assert with_diagonal.is_bracketed


def test_a_search_without_a_best_rate_ends_and_says_so() -> None:
    async def loss_at(tuning: Tuning) -> float:
        return 1 / tuning.rate

    search = asyncio.run(tune(loss_at, FIRST_GUESS, [{"rate": 2}]))

    assert len(search.tried) == MAX_TRIALS
    assert not search.is_bracketed


def make_row(name: str, *, peers: int, losses: list[float], worths: list[float]) -> report.Result:
    """Return a row with a loss and a worth for each seed. The bars look at nothing else."""
    seeds = tuple(
        report.SeedResult(0, loss, Worth(worth), Worth(worth), Worth(worth))
        for loss, worth in zip(losses, worths, strict=True)
    )
    means = {"bits_per_byte": 0.0, "worth": 0.0, "worth_bound": "", "worth_against_adamw": 0.0, "adamw_bound": ""}
    shape = {"total_speed": 1, "inner_steps": 1, "outer_steps": 1, "tokens": ()}
    return report.Result(name=name, peers=peers, optimizer="", rate=1, tried=(), seeds=seeds, **means, **shape)


@pytest.mark.parametrize(("loss", "is_met"), [(2.009, True), (2.011, False)])
def test_contiguous_fragments_may_cost_half_a_per_cent(loss: float, is_met: bool) -> None:
    rows = [
        make_row(swarms.CONTIGUOUS, peers=8, losses=[loss], worths=[7.0]),
        make_row("defaults", peers=8, losses=[2.0], worths=[7.0]),
    ]

    assert report.bars(rows, is_long=True)[0].is_met == is_met


def test_target_is_met_only_if_every_seed_meets_it() -> None:
    """Rows named after a release have its settings. Each bar that is missed here is missed by only one seed."""
    long_rows = [
        make_row("defaults", peers=8, losses=[2.5, 2.5], worths=[7.0, 5.9]),
        make_row("0.9", peers=8, losses=[3.0, 3.0], worths=[2.0, 3.4]),
        make_row("defaults", peers=32, losses=[2.0, 2.4], worths=[13.0, 17.0]),
        make_row("0.9", peers=32, losses=[2.1, 2.5], worths=[6.6, 4.0]),
    ]
    short_rows = [
        *long_rows,
        make_row("0.8", peers=8, losses=[3.0, 3.0], worths=[2.0, 3.9]),
        make_row("8 plus 8 at a tenth of the speed", peers=16, losses=[2.0, 2.501], worths=[1.0, 1.0]),
    ]

    assert [bar.is_met for bar in report.bars(long_rows, is_long=True)] == [True, False, False, True]
    assert [bar.is_met for bar in report.bars(short_rows, is_long=False)] == [True, True, False, True, True]


def test_cache_key_covers_the_source_modules_that_decide_a_result() -> None:
    """A module that has moved must not drop out of the key unnoticed."""
    assert len({pool._digest(name) for name in pool.SWARM_SOURCES}) == len(pool.SWARM_SOURCES)
    with pytest.raises(ModuleNotFoundError):
        pool._digest("swarm.vector.gone")


def test_the_pool_counts_cores_on_systems_without_processor_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(pool, "ProcessPoolExecutor", lambda processes, *_: sizes.append(processes))
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.delattr("os.sched_getaffinity", raising=False)
    monkeypatch.setattr("os.cpu_count", lambda: 7)

    pool.Pool(print)

    assert sizes == [7]


@pytest.fixture
def toy_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the command train a toy model on made-up text, in this process."""
    text = tmp_path / "text"
    text.write_text("Un peer apprend, et les autres aussi.\n" * 100)
    texts = {"fr": text, "id": text}
    corpus = Corpus(source="made up", train=texts, held_out=texts, notes=(), licences={})
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(setting, "prepare", lambda *_: corpus)
    monkeypatch.setattr(pool, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    monkeypatch.setitem(SIZES, "short", TOY)


@pytest.mark.usefixtures("toy_command")
def test_the_setting_is_that_of_the_public_run() -> None:
    large = setting.Setting.for_new_model(SIZES["large"], ["fr"], print)

    assert (large.rounds, large.defaults.training.round_steps, large.delay_steps) == (80, 8, 6)
    assert Run(large.defaults).fragments.count == 4
    assert 32 <= Run(large.defaults).grid.chunks <= 36
    assert large.defaults.model.parameters == len(flat_weights(build(SIZES["large"].config_json)))
    old = large.release_0_8
    assert (old.training.recipe.optimizer, old.training.inner_lr, old.training.inner_steps) == ("adamw", 2e-3, 32)
    assert (old.outer, old.reduce.codec, old.weights.policy) == (Nesterov(lr=1.4, momentum=0.0), "int2", "uniform")


def expected_delay_share(row_name: str) -> float:
    """Return the part of the inner steps that peers make before a round's result arrives."""
    if row_name == swarms.CEILING:
        return 0
    return 1 / 2 if row_name.startswith(swarms.LATE) else 6 / 32


@pytest.mark.usefixtures("toy_command")
def test_long_swarms_have_equal_tokens_and_480_outer_steps_and_hold_out_their_own_text(tmp_path: Path) -> None:
    size = SIZES["long"]

    long_setting = setting.Setting.for_new_model(size, ["fr"], print)

    for peers in measure.PEERS:
        for row in swarms.long_rows(long_setting, size, peers, is_rough=True):
            training = row.charter.training
            all_steps = row.swarm.total_speed * row.swarm.rounds * training.round_steps
            assert all_steps == pytest.approx(size.steps, rel=0.002)
            assert training.batch_size * training.sequence_length == 256
            assert row.swarm.delay_steps / training.inner_steps == expected_delay_share(row.name)
            if not row.name.startswith((swarms.PUBLIC, swarms.NIGHTS)):
                assert row.swarm.rounds / training.fragments >= 480

    (held_out,) = [Path(path).read_bytes() for path in long_setting.task.held_out]
    (trained_on,) = [Path(path).read_bytes() for path in long_setting.task.train]
    assert held_out
    assert trained_on
    assert held_out + trained_on == (tmp_path / "text").read_bytes()
    assert SIZES["long-large"].parameters >= 10 * size.parameters


def pretend_to_train(job: SwarmJob | BaselineJob) -> pool.Trained:
    """Make up losses that fall with the logarithm of the useful tokens.

    A swarm uses three quarters of its tokens. A baseline uses all of them only with Muon, 16 replicas, a rate of 0.004
    and a weight decay of 0.05.
    """
    if isinstance(job, SwarmJob):
        loss = 20 - math.log2(0.75 * SIZES["long"].steps)
        return pool.Trained((loss,) * (len(job.scored_rounds) + 1), 0)
    ratios_to_optimum = [
        job.replicas / 16,
        job.training.inner_lr / job.replicas / 0.00025,
        job.training.inner_weight_decay / 0.05,
    ]
    penalty = sum(abs(math.log2(ratio)) for ratio in ratios_to_optimum)
    if job.training.recipe.optimizer == "adamw":
        penalty += 1
    return pool.Trained((20 - math.log2(job.steps * job.replicas) + penalty,), 0)


@LONG
@pytest.mark.usefixtures("toy_command")
def test_long_worth_is_in_tokens_of_a_tuned_baseline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "_train", pretend_to_train)

    document = measure.run([8, 32], (), (), size="long", is_rough=False, device_choice=None, notify=print)

    assert [row.worth for row in document.results] == pytest.approx([0.75 * 8] * 5 + [0.75 * 32] * 2)
    assert {(best.replicas, best.rate, best.weight_decay) for best in document.baselines} == {(16, 0.004, 0.05)}
    assert {row.adamw_bound for row in document.results} == {"at least"}

    # For the large model, only the baseline with a quarter of the tokens is tuned. Longer ones copy its settings.
    large = measure.run([8], (), (), size="long-large", is_rough=False, device_choice=None, notify=print)

    quarter, *longer = large.baselines[-3:]
    assert len(quarter.tried) > 1
    assert [len(baseline.tried) for baseline in longer] == [1, 1]
    assert {(baseline.replicas, baseline.rate) for baseline in longer} == {(quarter.replicas, quarter.rate)}


def run_scaling(*options: str) -> str:
    return CliRunner().invoke(app, ["scaling", *options], catch_exceptions=False).stdout


@LONG
@pytest.mark.usefixtures("toy_command")
def test_the_command_measures_and_then_reads_its_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(baselines, "_MAX_REPLICAS", 4)

    # The size "small" is another name for "short".
    document = msgspec.json.decode(run_scaling("--size", "small", "--peers", "8", "--json"), type=report.Document)

    rows = [(row.name, row.peers) for row in document.results]
    assert rows[:4] == [("defaults", 8), ("0.9", 8), ("0.8", 8), ("0.8, best rate", 8)]
    assert len(rows) == 7
    assert len({row.bits_per_byte for row in document.results[2:]}) == 5
    assert all(0 < row.worth <= row.worth_against_adamw for row in document.results)
    assert {baseline.optimizer for baseline in document.baselines} == {"adamw", "muon"}
    assert document.command == "tapestry bench scaling --size short --peers 8"
    assert document.cached_trainings == 0

    # A second run gives the same results without any training.
    monkeypatch.setattr(pool, "_train", lambda job: pytest.fail(f"{job.label} is trained again"))
    text = run_scaling("--size", "short", "--peers", "8", "--out", str(tmp_path))

    assert len(document.bars) == 3
    assert all(bar.text in text for bar in document.bars)
    saved = msgspec.json.decode((tmp_path / "scaling.json").read_bytes(), type=report.Document)
    assert saved.results == document.results
    assert (tmp_path / "scaling.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.usefixtures("toy_command")
def test_wrong_options_are_refused_before_any_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(setting, "Pool", lambda *_: pytest.fail("trainings have begun"))
    out_of_range = [["--peers", "0"], ["--peers", "8", "--peers", "65"], ["--seed", "-1"], ["--size", "huge"]]
    options_by_advice = {
        "--device cpu": ["--full"],
        "leave out --size": ["--full", "--size", "large"],
        "leave it out": ["--rough", "--size", "short"],
        "take --size short": ["--adopt", "any", "--size", "long"],
        "take fr, id": ["--language", "xx"],
        "another folder": ["--out", str(tmp_path / "text/below")],
    }

    for options in out_of_range:
        assert CliRunner().invoke(app, ["scaling", *options]).exit_code == 2
    for advice, options in options_by_advice.items():
        with pytest.raises(UsageError, match=advice):
            run_scaling(*options)
