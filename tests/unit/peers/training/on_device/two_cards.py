"""Two ranks on unequal cards: the second is smaller, and has no bf16. Both ranks run every case."""

import gc
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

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
from peers.training.parallel import connect_ranks, rank_and_world_size, start_devices
from peers.training.state.sharded import ShardedInnerState
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Recipe
from swarm.diloco.parameters import drop_gathered_weights
from swarm.diloco.ranks import ALONE, Ranks
from tests.long import IS_THOROUGH
from tests.unit.peers.training.on_device.simulated_card import (
    TOKENS_BL,
    TRAINING,
    distance,
    extra_bytes,
    failing,
    flat,
    gradient_of,
    leave,
    step_on,
)

RANKS = connect_ranks("sim", *rank_and_world_size())
CARDS: Any = start_devices("sim", RANKS)
OURS_BL = TOKENS_BL[RANKS.number :: 2]
WHOLE = StepOptions(ranks=RANKS, precision="fp32")
PARTS = replace(WHOLE, is_sharded=True)


@pytest.fixture(autouse=True)
def free_cards() -> Iterator[None]:
    gc.freeze()  # each failed attempt collects garbage
    yield
    leave(None)


def on_second(value: int) -> int | None:
    return None if RANKS.is_first else value


def is_same_on_both(step: InnerStep) -> bool:
    return len(set(RANKS.gather(flat(step.model.parameters()).numpy().tobytes()))) == 1


def test_ranks_agree_on_precision_and_memory() -> None:
    assert (CARDS.name, CARDS.precision, CARDS.count) == ("New / Old", "fp16", 2)
    assert CARDS.memory_bytes == 2**25 and CARDS.free_bytes == pytest.approx(2**25, abs=2048), "less the probe's cache"


@pytest.mark.parametrize(
    ("is_sharded", "precision", "is_tied", "recipe", "most"),
    [
        (False, "fp16", True, TRAINING.recipe, 3e-3),
        (True, "fp16", True, TRAINING.recipe, 3e-3),
        (True, "bf16", False, TRAINING.recipe, 2e-2),
        (True, "fp32", False, TRAINING.recipe, 1e-5),
        (True, "fp32", True, Recipe(optimizer="muon"), 1e-4),
        (False, "fp16", True, Recipe(optimizer="muon"), 3e-3),
    ],
)
def test_two_ranks_step_as_one_process(
    is_sharded: bool, precision: Precision, is_tied: bool, recipe: Recipe, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With documents, and on shards with the loss in pieces."""
    monkeypatch.setattr(torch.sim, "get_amp_supported_dtype", lambda: [torch.bfloat16, torch.float16])
    training = msgspec.structs.replace(TRAINING, recipe=recipe)
    model = {"tie_word_embeddings": is_tied, "vocab_size": 5000}
    cards = replace(CARDS, precisions=("fp32", precision))  # Muon multiplies in the quickest of them
    alone = step_on(replace(cpu(), precisions=("fp32",)), StepOptions(boundary=7), training, **model)
    step = step_on(cards, replace(WHOLE, is_sharded=is_sharded, precision=precision, boundary=7), training, **model)
    before = flat(alone.model.parameters())
    kernels.PRODUCTS.clear()
    for _ in range(2):
        assert float(step(OURS_BL)) == pytest.approx(float(alone(TOKENS_BL)), rel=most)
        assert distance(gradient_of(step), gradient_of(alone)) < most
    assert distance(flat(step.model.parameters()) - before, flat(alone.model.parameters()) - before) < min(
        0.2, 30 * most
    )
    assert DTYPES[precision] in kernels.PRODUCTS
    assert is_same_on_both(step)
    assert hasattr(step.model.lm_head, "logits") or not is_sharded


@pytest.mark.parametrize("options", [WHOLE, PARTS], ids=["whole", "parts"])
def test_the_loss_is_the_mean_over_the_targets_of_both_ranks(options: StepOptions) -> None:
    tokens_BL = TOKENS_BL.clone()
    tokens_BL[1::2] |= NO_TARGET  # all of the second rank's
    tokens_BL[0, :5] |= NO_TARGET
    alone = step_on(replace(cpu(), precisions=("fp32",)))
    step = step_on(CARDS, options)
    step.accumulator.micro_batch = 1
    assert float(step(tokens_BL[RANKS.number :: 2])) == pytest.approx(float(alone(tokens_BL)), rel=1e-5)
    assert distance(gradient_of(step), gradient_of(alone)) < 1e-5


def test_ranks_share_muons_work_on_uneven_shards_and_experts() -> None:
    shapes = [(7, 4), (4, 7), (1, 5), (6, 6), (3, 4, 7), (1, 2, 3)]
    random = torch.Generator().manual_seed(1)
    gradients = [torch.randn(shape, generator=random) for shape in shapes]
    mesh = DeviceMesh.from_group(dist.distributed_c10d._get_default_group(), "sim")

    def stepped(place: Callable[[torch.Tensor], torch.Tensor], ranks: Ranks) -> torch.Tensor:
        matrices = [torch.nn.Parameter(place(torch.zeros(shape))) for shape in shapes]
        for matrix, gradient in zip(matrices, gradients, strict=True):
            matrix.grad = place(gradient)
        Muon(matrices, lr=1.0, weight_decay=0.0, dtype=torch.float32, ranks=ranks).step()
        return flat(matrices)

    right = stepped(lambda each: each, ALONE)
    assert distance(stepped(lambda each: each.to("sim"), RANKS), right) < 1e-5
    shards = stepped(lambda each: distribute_tensor(each.to("sim"), mesh, [Shard(0)], src_data_rank=None), RANKS)
    assert distance(shards, right) < 1e-5


def test_an_overflow_in_one_shard_lowers_the_scale_of_all_ranks() -> None:
    step = step_on(CARDS, replace(PARTS, precision="fp16"))
    step.updater.make_states()
    before = flat(step.model.parameters())
    loss = step.accumulator.backward(OURS_BL)
    if not RANKS.is_first:
        step.model.lm_head.weight.grad.to_local().fill_(torch.inf)
    assert not step.updater.step(loss)
    assert step.accumulator.scaler.get_scale() == 2**15
    assert torch.equal(flat(step.model.parameters()), before)


def test_no_rank_holds_the_whole_model_in_a_pass() -> None:
    step = step_on(CARDS, replace(PARTS, precision="fp16"), hidden_size=64, intermediate_size=256, num_hidden_layers=8)
    step.accumulator.setting = (1, False)  # or checkpoints would hide autocast's copies
    parameters = sum(each.numel() for each in step.model.parameters())

    def forward() -> None:
        with step.accumulator.autocast():
            step.loss_of_text(step.model, OURS_BL[:1, :3].to("sim"))

    assert extra_bytes(forward) < parameters, "a copy in fp16 has two bytes a parameter"


def test_shards_shrink_the_micro_batch_wherever_one_rank_runs_out_of_memory() -> None:
    messages: list[str] = []
    step = step_on(CARDS, PARTS, said=messages)
    with failing(on_second(0)):  # before FSDP's first pass
        step.accumulator.backward(OURS_BL)
    right = gradient_of(step)
    step.accumulator.micro_batch = 2
    with failing(None) as allocations:
        step.accumulator.backward(OURS_BL)
    assert RANKS.broadcast(len(allocations)) == len(allocations)
    of_collectives = [number for number, name in enumerate(allocations) if name.endswith("sharding.allocate")]
    of_weights = [number for number, name in enumerate(allocations) if name.endswith("alloc_storage")]
    others = range(1, len(allocations), 11 if IS_THOROUGH else len(allocations) // 3)
    for number in (*of_collectives[:: 1 if IS_THOROUGH else 3], of_collectives[-1], of_weights[-1], *others):
        step.accumulator.micro_batch, step.accumulator._last_fitting_setting = (
            2,
            None,
        )  # else the same size is tried again
        with failing(on_second(number)):
            step.accumulator.backward(OURS_BL)
        assert step.accumulator.micro_batch == 1, number
        assert distance(gradient_of(step), right) < 1e-5, number
    assert set(messages) == {
        "1: out of memory with 2, and activations are computed twice: rank 1: out of memory, as planned"
    }


def test_all_ranks_wait_for_one_full_card_and_grow_again() -> None:
    step = step_on(CARDS, PARTS)
    messages = list[str]()
    step(OURS_BL)
    step.model.zero_grad()
    leave(on_second(0))
    with pytest.raises(NoMemoryError, match=r"one sequence of 64 tokens does not fit .*rank 1: sim out of memory"):
        step(OURS_BL)
    loss = MemoryWaiter(CARDS, RANKS, messages.append).retry_until_fits(
        lambda: step(OURS_BL), lambda _: leave(None) or True
    )
    assert loss is not None
    assert loss.isfinite()
    assert step.accumulator.micro_batch == 2
    assert "other programs hold" in messages[0]
    assert "continues" in messages[1]


def test_sharded_scoring_uses_less_memory_or_is_skipped() -> None:
    step = step_on(CARDS, PARTS)
    alone = step_on(cpu())
    messages = list[str]()
    held_out = HeldOutText(TOKENS_BL.numpy(), step, messages.append)
    with failing(on_second(50)):
        nats = held_out.loss_of(step.model)
    assert float(nats) == pytest.approx(float(HeldOutText(TOKENS_BL.numpy(), alone).loss_of(alone.model)))
    drop_gathered_weights(step.model)
    reading = Reading(None, None, 0)
    text = bytes(range(128))
    votes = make_vote_scorer(reading, text, 64, RANKS, messages.append)
    with failing(on_second(50)):
        assert votes(step.model) == ()
        assert len(messages) == 1
    assert votes(step.model) == pytest.approx(reading.piecewise_scorer(text, 64)(alone.model))


@pytest.mark.parametrize(
    ("options", "recipe"),
    [(WHOLE, Recipe()), (PARTS, Recipe()), (WHOLE, Recipe(optimizer="muon"))],
    ids=["whole", "parts", "muon"],
)
def test_ranks_continue_together_after_one_optimizer_ran_out_of_memory(options: StepOptions, recipe: Recipe) -> None:
    step = step_on(CARDS, options, msgspec.structs.replace(TRAINING, recipe=recipe))
    first = float(step(OURS_BL))
    loss = step.accumulator.backward(OURS_BL)
    with failing(None) as allocations:
        step.updater.step(loss)
    loss = step.accumulator.backward(OURS_BL)
    in_muon = [number for number, name in enumerate(allocations) if "newton_schulz" in name]
    number = in_muon[-1] if in_muon else len(allocations) - 5
    with failing(on_second(number)), pytest.raises(NoMemoryError, match=r"the optimizer's step .*rank 1"):
        step.updater.step(loss)
    assert float(step(OURS_BL)) < first
    assert is_same_on_both(step)


def test_shards_of_a_kept_state_are_loaded_without_a_second_copy(tmp_path: Path) -> None:
    folder = Path(RANKS.broadcast_bytes(lambda: bytes(tmp_path)).decode())
    step = step_on(CARDS, PARTS)
    again = step_on(CARDS, PARTS)
    step(OURS_BL)
    assert not ShardedInnerState(folder, step.model, step.inner, "", RANKS).save_if_due(1, 1)
    again.updater.make_states()
    leave(1000)
    assert "resumes from round 1" in ShardedInnerState(folder, again.model, again.inner, "", RANKS).start_message
    leave(None)
    ours, right = (flat(state["exp_avg"] for state in each.inner.state.values()) for each in (again, step))
    assert torch.equal(ours, right)


def test_no_rank_compiles_if_one_cannot(monkeypatch: pytest.MonkeyPatch) -> None:
    def compile_on_first(loss: Any, **_: Any) -> Any:
        if not RANKS.is_first:
            raise RuntimeError("this card is too old for Triton")
        return loss

    monkeypatch.setattr("torch.compile", compile_on_first)
    step = step_on(CARDS, WHOLE)
    assert step.compile().endswith("cannot do that here (rank 1: this card is too old for Triton)")
    assert step.accumulator.compiled is None
    assert step(OURS_BL).isfinite()
    assert is_same_on_both(step)


def test_all_ranks_use_the_first_ranks_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    medians = iter([2.0, 1.0 if RANKS.is_first else 3.0])
    monkeypatch.setattr("peers.training.compiling.median", lambda taken: next(medians))
    monkeypatch.setattr("torch.compile", lambda loss, **_: loss)
    step = step_on(CARDS, WHOLE)
    assert step.compile().startswith("steps are compiled")
    assert step.accumulator.compiled is not None
