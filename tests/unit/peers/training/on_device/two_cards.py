"""The trainer on two unequal simulated cards, of which the second is smaller and has no bf16.

`test_on_device.py` runs this file in one process (*rank*) for each card, and both run every test together. A model is
either *replicated* on both ranks or *sharded* between them with FSDP. Whatever goes wrong on one rank, both have to
make the same decision, or they would wait for each other for ever.
"""

import gc
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import torch
import torch.distributed as dist
from simulated_device import kernels
from torch.distributed.tensor import DeviceMesh, Shard, distribute_tensor

from peers.data.masks import NO_TARGET
from peers.machine.accelerator import Precision, cpu
from peers.machine.device import DTYPES, NoMemoryError
from peers.models.reading import Reading
from peers.training.attempts import MemoryWaiter
from peers.training.held_out import HeldOutText, make_vote_scorer
from peers.training.muon import Muon
from peers.training.state.sharded import ShardedInnerState
from peers.training.step import StepOptions
from swarm.charter.manifest import Recipe
from swarm.diloco.parameters import drop_gathered_weights
from swarm.diloco.ranks import ALONE, Ranks
from tests.long import IS_THOROUGH
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.on_device.simulated_card import (
    TOKENS_BL,
    TRAINING,
    Fault,
    end_game,
    end_game_while_waiting,
    fail_allocation,
    first_moments_of,
    flatten_on_cpu,
    gradient_of,
    make_step,
    measure_peak_bytes,
    record_allocations,
    start_game,
    weights_of,
)
from tests.unit.peers.training.on_device.two_ranks import (
    CARDS,
    OWN_TOKENS_BL,
    RANKS,
    first_ranks_folder,
    is_same_on_both_ranks,
    only_on_second_rank,
    own_rows,
)
from tests.unit.peers.training.scored_data import make_scorer

REPLICATED = StepOptions(ranks=RANKS, precision="fp32")
SHARDED = replace(REPLICATED, is_sharded=True)
FLOAT32_CPU = replace(cpu(), precisions=("fp32",))
ADAMW = TRAINING.recipe
MUON = Recipe(optimizer="muon")


@pytest.fixture(autouse=True)
def free_cards_afterwards() -> Iterator[None]:
    gc.freeze()  # speeds up the garbage collection after each failed attempt
    yield
    end_game()


def test_ranks_agree_on_precision_and_memory() -> None:
    smaller_card_bytes = 2**25

    assert CARDS.name == "New / Old"
    assert CARDS.count == 2
    assert CARDS.precision == "fp16"
    assert CARDS.memory_bytes == smaller_card_bytes
    assert CARDS.free_bytes == pytest.approx(smaller_card_bytes, abs=2048), "less what trying the card has cached"


@pytest.mark.parametrize(
    ("options", "precision", "is_tied", "recipe", "tolerance"),
    [
        pytest.param(REPLICATED, "fp16", True, ADAMW, 3e-3, id="replicated in fp16"),
        pytest.param(SHARDED, "fp16", True, ADAMW, 3e-3, id="sharded in fp16"),
        pytest.param(SHARDED, "bf16", False, ADAMW, 2e-2, id="sharded in bf16"),
        pytest.param(SHARDED, "fp32", False, ADAMW, 1e-5, id="sharded in fp32"),
        pytest.param(SHARDED, "fp32", True, MUON, 1e-4, id="sharded with muon"),
        pytest.param(REPLICATED, "fp16", True, MUON, 3e-3, id="replicated with muon"),
    ],
)
def test_two_ranks_step_as_one_process(
    options: StepOptions,
    precision: Precision,
    is_tied: bool,
    recipe: Recipe,
    tolerance: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # For this test, both cards support the precision, and Muon then multiplies in it too.
    monkeypatch.setattr(torch.sim, "get_amp_supported_dtype", lambda: [torch.bfloat16, torch.float16])
    cards = replace(CARDS, precisions=("fp32", precision))
    training = msgspec.structs.replace(TRAINING, recipe=recipe)
    config = {"tie_word_embeddings": is_tied, "vocab_size": 5000}
    end_of_document = 7
    on_cpu = make_step(FLOAT32_CPU, StepOptions(boundary=end_of_document), training, **config)
    on_cards = make_step(cards, replace(options, precision=precision, boundary=end_of_document), training, **config)
    initial_N = weights_of(on_cpu)
    kernels.PRODUCTS.clear()  # the dtypes in which this card has multiplied matrices

    for _ in range(2):
        assert float(on_cards(OWN_TOKENS_BL)) == pytest.approx(float(on_cpu(TOKENS_BL)), rel=tolerance)
        assert relative_error(gradient_of(on_cards), gradient_of(on_cpu)) < tolerance

    # The optimizers normalise gradients, which magnifies the errors of small ones.
    update_error = relative_error(weights_of(on_cards) - initial_N, weights_of(on_cpu) - initial_N)
    assert update_error < min(0.2, 30 * tolerance)
    assert DTYPES[precision] in kernels.PRODUCTS
    assert is_same_on_both_ranks(weights_of(on_cards))
    if options.is_sharded:
        assert hasattr(on_cards.model.lm_head, "logits"), "this large vocabulary has its loss computed in pieces"


@pytest.mark.parametrize("options", [REPLICATED, SHARDED], ids=["replicated", "sharded"])
def test_the_loss_is_the_mean_over_the_targets_of_both_ranks(options: StepOptions) -> None:
    # The second rank's sequences have no targets at all, and the first rank's first one begins with a prompt.
    tokens_BL = TOKENS_BL.clone()
    tokens_BL[1::2] |= NO_TARGET
    tokens_BL[0, :5] |= NO_TARGET
    on_cpu = make_step(FLOAT32_CPU)
    on_cards = make_step(CARDS, options)
    on_cards.accumulator.micro_batch = 1

    loss = on_cards(own_rows(tokens_BL))

    assert float(loss) == pytest.approx(float(on_cpu(tokens_BL)), rel=1e-5)
    assert relative_error(gradient_of(on_cards), gradient_of(on_cpu)) < 1e-5


def test_ranks_share_muons_work_on_uneven_shards_and_experts() -> None:
    shapes = [(7, 4), (4, 7), (1, 5), (6, 6), (3, 4, 7), (1, 2, 3)]
    generator = torch.Generator().manual_seed(1)
    gradients = [torch.randn(shape, generator=generator) for shape in shapes]
    mesh = DeviceMesh.from_group(dist.distributed_c10d._get_default_group(), "sim")

    def weights_after_step(distribute: Callable[[torch.Tensor], torch.Tensor], ranks: Ranks) -> torch.Tensor:
        matrices = [torch.nn.Parameter(distribute(torch.zeros(shape))) for shape in shapes]
        for matrix, gradient in zip(matrices, gradients, strict=True):
            matrix.grad = distribute(gradient)
        Muon(matrices, lr=1.0, weight_decay=0.0, dtype=torch.float32, ranks=ranks).step()
        return flatten_on_cpu(matrices)

    def replicate(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to("sim")

    def shard(tensor: torch.Tensor) -> torch.Tensor:
        return distribute_tensor(tensor.to("sim"), mesh, [Shard(0)], src_data_rank=None)

    expected = weights_after_step(torch.Tensor.cpu, ALONE)
    assert relative_error(weights_after_step(replicate, RANKS), expected) < 1e-5
    assert relative_error(weights_after_step(shard, RANKS), expected) < 1e-5


@pytest.mark.parametrize("is_sharded", [False, True], ids=["replicated", "sharded"])
def test_ranks_move_to_float32_together_if_one_overflows(*, is_sharded: bool) -> None:
    step = make_step(CARDS, StepOptions(ranks=RANKS, is_sharded=is_sharded))
    Fault(step).is_on = not RANKS.is_first

    for _ in range(2):
        step(OWN_TOKENS_BL[:1, :9])

    assert step.precision == "fp32"
    assert step.updater.pop_step_outcomes() == [True] * 2
    assert is_same_on_both_ranks(weights_of(step))


def test_shards_compute_as_in_float32_after_a_fallback_and_return_from_a_trial() -> None:
    on_cpu = make_step(FLOAT32_CPU)
    on_cpu.accumulator.backward(TOKENS_BL)
    step = make_step(CARDS, StepOptions(ranks=RANKS, is_sharded=True))
    accumulator = step.accumulator
    accumulator.backward(OWN_TOKENS_BL)

    with accumulator.temporarily("fp32", accumulator.setting):
        accumulator.backward(OWN_TOKENS_BL)
    assert relative_error(gradient_of(step) / accumulator.scaler.get_scale(), gradient_of(on_cpu)) < 1e-5

    step(OWN_TOKENS_BL)
    assert step.precision == "fp16"
    assert step.updater.pop_step_outcomes() == [True]


def test_an_overflow_in_one_shard_lowers_the_scale_of_all_ranks() -> None:
    step = make_step(CARDS, replace(SHARDED, precision="fp16"))
    initial_scale = 2**16
    step.updater.make_states()
    weights_before = weights_of(step)
    loss = step.accumulator.backward(OWN_TOKENS_BL)
    if not RANKS.is_first:
        step.model.lm_head.weight.grad.to_local().fill_(torch.inf)

    is_batch_done = step.updater.step(loss)

    assert not is_batch_done
    assert step.accumulator.scaler.get_scale() == initial_scale / 2
    assert torch.equal(weights_of(step), weights_before)


def test_no_rank_holds_the_whole_model_in_a_pass() -> None:
    options = replace(SHARDED, precision="fp16")
    step = make_step(CARDS, options, hidden_size=64, intermediate_size=256, num_hidden_layers=8)
    # Checkpointing is turned off, because it would hide the copies that autocast makes.
    step.accumulator.setting = (1, False)
    fp16_model_bytes = 2 * sum(parameter.numel() for parameter in step.model.parameters())

    def forward_pass() -> None:
        with step.accumulator.autocast():
            step.token_nats(step.model, OWN_TOKENS_BL[:1, :3].to("sim"))

    assert measure_peak_bytes(forward_pass) < fp16_model_bytes / 2


def choose_allocations_to_fail(allocations: list[str]) -> list[int]:
    """Return indices of buffers for collectives, of the last gathered weights, and of a few other allocations."""
    for_collectives = [index for index, function in enumerate(allocations) if function.endswith("sharding.allocate")]
    for_weights = [index for index, function in enumerate(allocations) if function.endswith("alloc_storage")]
    collective_stride = 1 if IS_THOROUGH else 3
    other_stride = 11 if IS_THOROUGH else len(allocations) // 3
    others = range(1, len(allocations), other_stride)
    return [*for_collectives[::collective_stride], for_collectives[-1], for_weights[-1], *others]


def test_shards_shrink_the_micro_batch_wherever_one_rank_runs_out_of_memory() -> None:
    reports: list[str] = []
    step = make_step(CARDS, SHARDED, reports=reports)
    accumulator = step.accumulator

    # The very first allocation fails, before FSDP has made any pass.
    with fail_allocation(only_on_second_rank(0)):
        accumulator.backward(OWN_TOKENS_BL)
    expected_gradient = gradient_of(step)

    # Both ranks allocate equally often in a pass, so they will choose the same indices.
    accumulator.micro_batch = 2
    with record_allocations() as allocations:
        accumulator.backward(OWN_TOKENS_BL)
    assert RANKS.broadcast(len(allocations)) == len(allocations)

    for index in choose_allocations_to_fail(allocations):
        accumulator.micro_batch = 2
        accumulator._last_fitting_setting = None  # a size that is known to fit would get a second try
        with fail_allocation(only_on_second_rank(index)):
            accumulator.backward(OWN_TOKENS_BL)

        assert accumulator.micro_batch == 1, index
        assert relative_error(gradient_of(step), expected_gradient) < 1e-5, index

    assert set(reports) == {
        "1: out of memory with 2, and activations are computed twice: rank 1: out of memory, as planned"
    }


def test_all_ranks_wait_for_one_full_card_and_grow_again() -> None:
    step = make_step(CARDS, SHARDED)
    warnings: list[str] = []
    step(OWN_TOKENS_BL)
    step.model.zero_grad()
    if not RANKS.is_first:
        start_game(leaving_bytes=0)

    with pytest.raises(NoMemoryError, match=r"one sequence of 64 tokens does not fit .*rank 1: sim out of memory"):
        step(OWN_TOKENS_BL)
    waiter = MemoryWaiter(CARDS, RANKS, warnings.append)
    loss = waiter.retry_until_fits(lambda: step(OWN_TOKENS_BL), idle=end_game_while_waiting)

    assert loss is not None
    assert loss.isfinite()
    assert step.accumulator.micro_batch == len(OWN_TOKENS_BL)
    assert "other programs hold" in warnings[0]
    assert "continues" in warnings[1]


def test_sharded_exam_is_repeated_after_one_rank_runs_out_of_memory() -> None:
    on_cards = make_step(CARDS, SHARDED)
    on_cpu = make_step(cpu())

    with fail_allocation(only_on_second_rank(50)):
        nats_S = make_scorer(on_cards).nats_of(on_cards.model)

    assert nats_S == pytest.approx(make_scorer(on_cpu).nats_of(on_cpu.model), rel=1e-4)


def test_sharded_scoring_uses_less_memory_or_is_skipped() -> None:
    on_cards = make_step(CARDS, SHARDED)
    on_cpu = make_step(cpu())
    warnings: list[str] = []
    allocation_inside_the_model = 50

    # The held-out loss is computed again after a failure on one rank.
    held_out = HeldOutText(TOKENS_BL.numpy(), on_cards, warnings.append)
    with fail_allocation(only_on_second_rank(allocation_inside_the_model)):
        loss = held_out.nats_of(on_cards.model)
    assert float(loss.sum()) == pytest.approx(float(HeldOutText(TOKENS_BL.numpy(), on_cpu).nats_of(on_cpu.model).sum()))
    drop_gathered_weights(on_cards.model)

    # The scores for a quality vote are skipped by both ranks, and work again the next time.
    reading = Reading(folder=None, tokenizer=None, boundary=0)
    text = bytes(range(128))
    score_for_vote = make_vote_scorer(reading, text, window=64, ranks=RANKS, warn=warnings.append)
    with fail_allocation(only_on_second_rank(allocation_inside_the_model)):
        assert score_for_vote(on_cards.model) == ()
    assert len(warnings) == 1
    assert score_for_vote(on_cards.model) == pytest.approx(reading.piecewise_scorer(text, window=64)(on_cpu.model))


@pytest.mark.parametrize(
    ("options", "recipe"),
    [(REPLICATED, Recipe()), (SHARDED, Recipe()), (REPLICATED, MUON)],
    ids=["replicated", "sharded", "muon"],
)
def test_ranks_continue_together_after_one_optimizer_ran_out_of_memory(options: StepOptions, recipe: Recipe) -> None:
    step = make_step(CARDS, options, msgspec.structs.replace(TRAINING, recipe=recipe))
    first_loss = float(step(OWN_TOKENS_BL))
    loss = step.accumulator.backward(OWN_TOKENS_BL)
    with record_allocations() as allocations:
        step.updater.step(loss)
    # Muon fails in its last iteration, whose results the ranks exchange, and AdamW shortly before its end.
    in_muon = [index for index, function in enumerate(allocations) if "newton_schulz" in function]
    failing_index = in_muon[-1] if in_muon else len(allocations) - 5

    loss = step.accumulator.backward(OWN_TOKENS_BL)
    with (
        fail_allocation(only_on_second_rank(failing_index)),
        pytest.raises(NoMemoryError, match=r"the optimizer's step .*rank 1"),
    ):
        step.updater.step(loss)

    assert float(step(OWN_TOKENS_BL)) < first_loss
    assert is_same_on_both_ranks(weights_of(step))


def test_shards_of_a_kept_state_are_loaded_without_a_second_copy(tmp_path: Path) -> None:
    folder = first_ranks_folder(tmp_path)
    digest = ""
    step = make_step(CARDS, SHARDED)
    restarted = make_step(CARDS, SHARDED)
    step(OWN_TOKENS_BL)
    assert not ShardedInnerState(folder, step.model, step.inner, digest, RANKS).save_if_due(round_number=1, steps=1)
    restarted.updater.make_states()

    start_game(leaving_bytes=1000)
    loaded_state = ShardedInnerState(folder, restarted.model, restarted.inner, digest, RANKS)
    end_game()

    assert "resumes from round 1" in loaded_state.start_message
    assert torch.equal(first_moments_of(restarted), first_moments_of(step))


def test_no_rank_compiles_if_one_cannot(monkeypatch: pytest.MonkeyPatch) -> None:
    def compile_only_on_first_rank(loss: Any, **_: Any) -> Any:
        if not RANKS.is_first:
            raise RuntimeError("this card is too old for Triton")
        return loss

    monkeypatch.setattr("torch.compile", compile_only_on_first_rank)
    step = make_step(CARDS, REPLICATED)

    message = step.compile()

    assert message.endswith("cannot do that here (rank 1: this card is too old for Triton)")
    assert step.accumulator.compiled is None
    assert step(OWN_TOKENS_BL).isfinite()
    assert is_same_on_both_ranks(weights_of(step))


def test_all_ranks_use_the_first_ranks_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    # Compiled passes seem faster on the first rank, and slower on the second.
    plain_s = 2.0
    compiled_s = 1.0 if RANKS.is_first else 3.0
    monkeypatch.setattr("peers.training.compiling.median", Mock(side_effect=[plain_s, compiled_s]))
    monkeypatch.setattr("peers.training.compiling._MAX_TIMINGS", 4)  # the ranks still have to agree on the last one
    monkeypatch.setattr("torch.compile", lambda loss, **_: loss)
    step = make_step(CARDS, REPLICATED)

    message = step.compile()

    assert message.startswith("steps are compiled")
    assert step.accumulator.compiled is not None
