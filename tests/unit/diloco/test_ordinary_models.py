"""Common PyTorch habits work in a user's own loop: memory formats, self-adjusting layers, and saved or copied objects.

A fake node plays the run, and applies half of each update. Vectors of all weights end in `_N`.
"""

import copy
import io
import pickle
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import swarm
from swarm.charter.manifest import Training
from swarm.diloco.inner_steps import InnerSteps
from swarm.errors import ModelError
from swarm.node.training.messages import Base, Score
from swarm.vector.flatten import named_parameters, tensor_spans
from swarm.vector.grid import Fragments, Grid
from tests.unit.diloco.fake_node import FakeNode, flatten_weights, serve_in_background

ROUND_STEPS = 3
TRAINING = Training(inner_steps=ROUND_STEPS)
INPUTS = torch.linspace(-1, 1, 16).view(4, 4)
TOKENS = torch.arange(12)


@contextmanager
def served_run(model: nn.Module, state: Path) -> Iterator[tuple[swarm.Swarm, FakeNode]]:
    """Yield a run that begins with the model's weights, and its node."""
    initial_N = flatten_weights(model)
    with (
        closing(FakeNode(initial_N.size)) as node,
        serve_in_background(node, initial_N),
        node.join(TRAINING, state) as run,
    ):
        yield run, node


def train(model: Callable, optimizer: torch.optim.Optimizer, inputs: Tensor = INPUTS, *, steps: int) -> None:
    for _ in range(steps):
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


# --- weights that are not contiguous ----------------------------------------------------------------------------------

MEMORY_FORMATS = {
    "channels last": lambda tensor: tensor.to(memory_format=torch.channels_last),
    "transposed": lambda tensor: tensor.transpose(0, 3).contiguous().transpose(0, 3),
    "with gaps": lambda tensor: tensor.repeat_interleave(2, dim=1)[:, ::2],
}


@pytest.mark.parametrize("reformat", MEMORY_FORMATS.values(), ids=MEMORY_FORMATS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("chunk_elements", [1, 7, 24, 100])
def test_the_memory_format_changes_neither_updates_nor_weights(
    reformat: Callable[[Tensor], Tensor], dtype: torch.dtype, chunk_elements: int
) -> None:
    def play_a_round_for_each_fragment(weight: Tensor) -> list[np.ndarray]:
        model = nn.ParameterDict({"bias": nn.Parameter(torch.zeros(5, dtype=dtype)), "weight": nn.Parameter(weight)})
        random = np.random.default_rng(0)
        base_N = random.normal(size=5 + weight.numel()).astype(np.float32)
        fragments = Fragments(Grid(base_N.size, chunk_elements), count=2)
        steps = InnerSteps(tensor_spans(named_parameters(model)), base_N, fragments)
        steps.begin(base_N)

        seen = []
        for fragment in range(fragments.count):
            weight.add_(torch.from_numpy(random.normal(size=weight.shape)))
            update_F = np.zeros(fragments.grid(0).elements, np.float32)
            steps.take_update(fragment, update_F, keeps_training=True)
            weight.mul_(0.5)
            base_N = base_N + 1
            steps.follow(base_N, [fragment])
            seen += [update_F, flatten_weights(model)]
        return seen

    weight = torch.zeros(5, 4, 3, 2, dtype=dtype)
    reformatted = reformat(weight)
    assert not reformatted.is_contiguous()

    np.testing.assert_equal(play_a_round_for_each_fragment(reformatted), play_a_round_for_each_fragment(weight))


# --- layers that adjust their weights in the forward pass -------------------------------------------------------------


class NormalisedLinear(nn.Linear):
    """Rescales all its weights in every training pass, by far more than a step moves them."""

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.weight.data = nn.functional.normalize(self.weight.data)
        return super().forward(inputs)


class MaskingParent(nn.Sequential):
    """Clears weights of its first layer."""

    def forward(self, inputs: Tensor) -> Tensor:
        self[0].weight.data.tril_()
        return super().forward(inputs)


def make_hooked_linear() -> nn.Module:
    def clamp(layer: nn.Module, inputs: object) -> None:
        layer.weight.data.clamp_(-0.1, 0.1)

    layer = nn.Linear(4, 4)
    layer.register_forward_pre_hook(clamp)
    return layer


def make_embedding() -> nn.Module:
    return nn.Sequential(nn.Embedding(12, 8, max_norm=1), nn.Linear(8, 2))


ADJUSTING_MODELS = {
    "embedding": (make_embedding, TOKENS),
    "bag": (lambda: nn.EmbeddingBag(12, 8, max_norm=1), TOKENS.view(3, 4)),
    "normalised": (lambda: NormalisedLinear(4, 4, bias=False), INPUTS),
    "masked by its parent": (lambda: MaskingParent(nn.Linear(4, 4)), INPUTS),
    "clamped by a hook": (make_hooked_linear, INPUTS),
}


@pytest.mark.parametrize(("make_model", "inputs"), ADJUSTING_MODELS.values(), ids=ADJUSTING_MODELS)
def test_weights_that_a_forward_pass_adjusts_count_as_trained(
    make_model: Callable[[], nn.Module], inputs: Tensor, tmp_path: Path
) -> None:
    torch.manual_seed(0)
    model = make_model()

    with served_run(model, tmp_path) as (run, node):
        optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=1e-4))
        with torch.no_grad():  # Many loops evaluate first.
            model.eval()(inputs[:1])
        train(model.train(), optimizer, inputs, steps=3 * ROUND_STEPS)

    assert node.tokens == [ROUND_STEPS] * 3


def call_parts(model: nn.Sequential, inputs: Tensor) -> Tensor:
    return model[1](model[0](inputs))


def call_with_selective_checkpointing(model: nn.Sequential, inputs: Tensor) -> Tensor:
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.cat.default])
    return checkpoint(model[1], model[0](inputs), use_reentrant=False, context_fn=contexts)


@pytest.mark.parametrize("call", [call_parts, call_with_selective_checkpointing])
def test_a_loop_may_call_an_adjusting_layer_directly(call: Callable, tmp_path: Path) -> None:
    model = make_embedding()

    with served_run(model, tmp_path) as (run, node):
        train(partial(call, model), run.wrap(model, torch.optim.SGD(model.parameters())), TOKENS, steps=2)

    assert node.tokens == [2]


def test_a_compiled_model_may_adjust_its_weights(tmp_path: Path) -> None:
    model = torch.compile(make_embedding(), backend="eager")

    with served_run(model, tmp_path) as (run, node):
        train(model, run.wrap(model, torch.optim.SGD(model.parameters())), TOKENS, steps=2)

    assert node.tokens == [2]


def test_a_model_may_be_compiled_whole_or_transformed_after_wrap(model: nn.Module, tmp_path: Path) -> None:
    with served_run(model, tmp_path) as (run, node):
        optimizer = run.wrap(model, torch.optim.SGD(model.parameters()))
        torch.func.jacrev(model)(INPUTS)
        train(torch.compile(model, backend="eager", fullgraph=True), optimizer, steps=2)

    assert node.tokens == [2]


@pytest.mark.parametrize(("passes_before", "passes_after"), [(0, 1), (1, 0), (1, 1)])
def test_a_checkpoint_that_is_copied_into_an_adjusting_model_is_still_refused(
    passes_before: int, passes_after: int, tmp_path: Path
) -> None:
    model = make_embedding()

    with served_run(model, tmp_path) as (run, node):
        optimizer = run.wrap(model, torch.optim.SGD(model.parameters()))
        for _ in range(passes_before):
            model(TOKENS)
        model[0].weight.data.normal_()
        for _ in range(passes_after):
            model(TOKENS)
        with pytest.raises(ModelError, match=r"0\.weight first.*changed after run\.wrap"):
            optimizer.step()

    assert node.tokens == []


def test_bases_and_votes_before_the_first_step_are_no_edits(tmp_path: Path) -> None:
    model = make_embedding()
    initial_N = flatten_weights(model)

    with closing(FakeNode(initial_N.size)) as node, node.join(TRAINING, tmp_path) as run:
        node.send_base(1, initial_N)
        optimizer = run.wrap(model, torch.optim.SGD(model.parameters()))
        run.score_with(lambda candidate: candidate(TOKENS).sum().item())
        model(TOKENS)
        node.store_base(2 * initial_N)
        for message in (Score(1, b""), Base(2)):
            node.send(message)
            optimizer.idle(0.0)
        train(model, optimizer, TOKENS, steps=1)

        assert (optimizer.round, optimizer.steps) == (2, 1)
        node.die()  # so that leaving does not wait for a round


# --- optimizers that remember their path -----------------------------------------------------------------------------


def test_lbfgs_begins_anew_on_each_base(model: nn.Module, tmp_path: Path) -> None:
    def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        def closure() -> Tensor:
            optimizer.zero_grad()
            loss = model(INPUTS).square().mean()
            loss.backward()
            return loss

        optimizer.step(closure)

    with served_run(model, tmp_path) as (run, _):
        optimizer = run.wrap(model, torch.optim.LBFGS(model.parameters(), max_iter=2))
        for _ in range(ROUND_STEPS):
            step(model, optimizer)
        fresh_model = copy.deepcopy(model)

        step(model, optimizer)
        step(fresh_model, torch.optim.LBFGS(fresh_model.parameters(), max_iter=2))

        np.testing.assert_array_equal(flatten_weights(model), flatten_weights(fresh_model))


# --- saved and copied objects -----------------------------------------------------------------------------------------


def save_and_load(value: object) -> object:
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


@pytest.mark.filterwarnings("ignore:Seems like `optimizer.step")  # Torch says so of any copied scheduler.
@pytest.mark.parametrize("duplicate", [save_and_load, copy.deepcopy])
@pytest.mark.parametrize("optimizers", [1, 2])
def test_a_saved_or_copied_optimizer_trains_on_like_the_original(
    model: nn.Sequential, duplicate: Callable, optimizers: int, tmp_path: Path
) -> None:
    parts = [model] if optimizers == 1 else [model[0], model[2]]

    with served_run(model, tmp_path) as (run, node):
        optimizer = run.wrap(model, [torch.optim.AdamW(part.parameters()) for part in parts])
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
        train(model, optimizer, steps=1)
        copied_model, copied_optimizer, copied_scheduler = duplicate((model, optimizer, scheduler))

        scheduler.step()
        train(model, optimizer, steps=1)
        copied_scheduler.step()
        train(copied_model, copied_optimizer, steps=1)

        np.testing.assert_array_equal(flatten_weights(copied_model), flatten_weights(model))

    assert node.tokens == [2], "the copy's step is not the run's"


def test_a_saved_model_and_optimizer_load_without_tapestry(model: nn.Sequential, tmp_path: Path) -> None:
    model.register_forward_pre_hook(print)
    file = io.BytesIO()

    with served_run(model, tmp_path) as (run, _):
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters()))
        pickled = pickle.dumps((model, optimizer))
        torch.save(model[0], file)

    assert b"swarm" not in pickled
    assert list(pickle.loads(pickled)[0]._forward_pre_hooks.values()) == [print], "the user's own hooks stay"
    with torch.serialization.safe_globals([nn.Linear]):
        assert torch.load(io.BytesIO(file.getvalue()), weights_only=True).weight.equal(model[0].weight)


def test_a_model_that_refers_to_its_run_can_be_copied(model: nn.Module, tmp_path: Path) -> None:
    with served_run(model, tmp_path) as (run, _):
        model.run = run
        model.rounds = run.wrap(model, torch.optim.AdamW(model.parameters()))
        average = copy.deepcopy(model)

    assert average.run is run
    assert type(average.rounds) is torch.optim.AdamW


def test_wrapping_an_optimizer_of_other_parameters_warns(
    model: nn.Module, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with served_run(model, tmp_path) as (run, _):
        run.wrap(model, copy.deepcopy(torch.optim.AdamW(model.parameters())))

    assert "none of the model's parameters" in caplog.text
