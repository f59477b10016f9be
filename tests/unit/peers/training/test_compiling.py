"""Compiled training steps are kept only if they are faster, give the same gradients, and are never required.

`InnerStep.compile` compiles the loss, times compiled passes against *plain* ones, and returns a message for the user.
If it keeps the compiled loss, that is `step.accumulator.compiled`. Most tests replace the compiler or the timing.

On NVIDIA's cards, compiled linear layers are also *summing*: their matrix products add straight into the gradients, and
activations stay in bfloat16. The tests of that imitate the one cuBLAS operator that it needs.
"""

import json
import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor
from torch._dynamo.exc import BackendCompilerFailed
from torch._inductor.exc import CppCompileError, InductorError
from torch.library import _scoped_library

from peers.machine.accelerator import Device
from peers.machine.sandboxed import run_inside
from peers.models.loss import causal_loss, routed_loss
from peers.models.model import build
from peers.training.accumulation import Accumulator
from peers.training.compiled_loss import compile_by_layer
from peers.training.compiling import _OnlyCompiledFits
from peers.training.lean.weights import make_lean
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Training
from tests.long import LAB, LONG
from tests.unit.peers.models.operations import compile_loss, loss_and_gradients, max_relative_error

CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))
TRAINING = Training(batch_size=2, sequence_length=8)
CONFIG = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}


def build_model(**changes: Any) -> Any:
    return build(json.dumps(CONFIG | changes)).train()


def random_batch(sequences: int = TRAINING.batch_size) -> Tensor:
    return torch.randint(256, (sequences, TRAINING.sequence_length + 1))


def gradients_of(model: Any) -> dict[str, Tensor]:
    return {name: parameter.grad for name, parameter in model.named_parameters()}


def fake_timing(monkeypatch: pytest.MonkeyPatch, *, plain_s: float, compiled_s: float) -> None:
    """Fix the result of the next comparison of plain and compiled passes."""
    monkeypatch.setattr("peers.training.compiling.median", Mock(side_effect=[plain_s, compiled_s]))


class CompileResult(NamedTuple):
    message: str
    is_kept: bool


def try_compiling(monkeypatch: pytest.MonkeyPatch, compiled_loss: Callable[..., Any]) -> CompileResult:
    """Compile a step as if the compiler returned this loss, and assert that trying it leaves the model as it was."""
    monkeypatch.setattr(InnerStep, "_compiled_loss", lambda *_: compiled_loss)
    step = InnerStep(build_model(), TRAINING, CPU)
    weights_before = [parameter.detach().clone() for parameter in step.model.parameters()]

    message = step.compile()

    assert all(map(torch.equal, weights_before, step.model.parameters(), strict=True))
    assert all(parameter.grad is None for parameter in step.model.parameters())
    return CompileResult(message, is_kept=step.accumulator.compiled is not None)


def test_compiled_steps_are_kept_if_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_timing(monkeypatch, plain_s=2.0, compiled_s=1.0)

    result = try_compiling(monkeypatch, partial(causal_loss))

    assert result.message == "steps are compiled, and take 50% of the time"
    assert result.is_kept


def test_compiled_steps_are_dropped_if_no_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_timing(monkeypatch, plain_s=2.0, compiled_s=2.0)

    result = try_compiling(monkeypatch, partial(causal_loss))

    assert "would not make them faster" in result.message
    assert not result.is_kept


def test_machine_that_slows_down_does_not_bias_the_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    passes = 0

    def take_time(accumulator: Accumulator, _: Tensor) -> None:
        """Each pass is 5 % slower than the one before, and compiling saves 10 %."""
        nonlocal now_s, passes
        passes += 1
        plain_s = 0.01 * 1.05**passes
        now_s += plain_s if accumulator.compiled is None else 0.9 * plain_s

    monkeypatch.setattr(Accumulator, "attempt", take_time)
    monkeypatch.setattr("peers.training.compiling.thread_cpu_s", lambda: now_s)

    assert try_compiling(monkeypatch, causal_loss).is_kept


@pytest.mark.parametrize(
    ("error", "explanation"),
    [
        (RuntimeError("no C++ compiler was found\nand more"), "cannot do that here (no C++ compiler was found)"),
        (BackendCompilerFailed(len, RuntimeError("Failed to find C compiler"), None), "(Failed to find C compiler)"),
        (InductorError(CppCompileError(["g++"], "a.c:1: error: no Python.h"), None), "a.c:1: error: no Python.h)"),
        (InductorError(torch.OutOfMemoryError("out of memory"), None), "that needs more memory (out of memory)"),
    ],
)
def test_machine_that_cannot_compile_still_trains(
    monkeypatch: pytest.MonkeyPatch, error: Exception, explanation: str
) -> None:
    result = try_compiling(monkeypatch, Mock(side_effect=error))

    assert explanation in result.message
    assert not result.is_kept
    a_compiler_would_help = "memory" not in explanation
    assert ("install g++" in result.message) == a_compiler_would_help


def test_a_later_compilation_that_fails_leaves_plain_steps() -> None:
    messages: list[str] = []
    step = InnerStep(build_model(), TRAINING, CPU, on_change=lambda _, reason: messages.append(reason))
    step.accumulator.compiled = Mock(side_effect=InductorError(OSError("No space left on device"), None))

    loss = step(random_batch())

    assert loss.isfinite()
    assert step.updater.pop_step_outcomes() == [True], "one step was made"
    assert messages == ["steps are not compiled from now on (No space left on device)"]


def test_code_is_compiled_beside_the_optimizers_states_and_for_one_micro_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    step = InnerStep(build_model(), TRAINING, CPU)
    compiled_batch_sizes: set[int] = set()
    optimizer_state_counts: set[int] = set()

    def compiled_loss(model: Any, tokens_BL: Tensor) -> Tensor:
        compiled_batch_sizes.add(len(tokens_BL))
        optimizer_state_counts.add(len(step.inner.state))
        return causal_loss(model, tokens_BL)

    fake_timing(monkeypatch, plain_s=2.0, compiled_s=1.0)
    monkeypatch.setattr("peers.training.compiling.COMPILE_INTERVAL_S", 0.0)
    monkeypatch.setattr(step.compiler, "_make_compiled_loss", lambda *_: compiled_loss)

    # The optimizer's states exist from the first trial on, so that they count against the memory.
    step.compile()
    assert optimizer_state_counts == {len(list(step.model.parameters()))}
    assert not step.compiler.is_due

    # Passes of another size are plain, and make a new compilation due.
    step.accumulator.micro_batch = 1
    step(random_batch())
    assert compiled_batch_sizes == {TRAINING.batch_size}
    assert step.compiler.is_due


@pytest.mark.parametrize(
    ("plain_limit", "compiled_limit", "expected_micro_batch"),
    [
        pytest.param(2, 4, 4, id="compiling saves memory"),
        pytest.param(4, 2, 2, id="compiling costs memory"),
        pytest.param(4, 0, 4, id="nothing compiled fits"),
    ],
)
def test_compiled_passes_find_their_own_micro_batch_and_only_two_are_timed(
    monkeypatch: pytest.MonkeyPatch, plain_limit: int, compiled_limit: int, expected_micro_batch: int
) -> None:
    """The limits are the most sequences that fit into the memory."""
    passes_per_trial: set[float] = set()

    def accumulate(accumulator: Accumulator, tokens_BL: Tensor, _: object) -> None:
        is_compiled = accumulator.compiled is not None
        if is_compiled:
            passes_per_trial.add(len(tokens_BL) / accumulator.micro_batch)
        if accumulator.micro_batch > (compiled_limit if is_compiled else plain_limit):
            raise torch.OutOfMemoryError

    fake_timing(monkeypatch, plain_s=2.0, compiled_s=1.0)
    monkeypatch.setattr("peers.training.attempts.release_memory", lambda: None)
    monkeypatch.setattr(Accumulator, "_accumulate", accumulate)
    step = InnerStep(build_model(), Training(batch_size=64, sequence_length=512), CPU)

    message = step.compile()

    assert message.startswith("steps are compiled") == (compiled_limit > 0)
    micro_batch, uses_checkpointing = step.accumulator.setting
    assert micro_batch == expected_micro_batch
    assert not uses_checkpointing
    assert passes_per_trial == {2}


@LONG
def test_layers_share_one_graph_and_hand_in_their_gradients_one_by_one() -> None:
    model = build_model(num_hidden_layers=3)
    first_layer, _, last_layer = model.model.layers
    tokens_BL = random_batch()
    expected = loss_and_gradients(causal_loss, model, tokens_BL)
    graphs: list[Any] = []
    last_layer_was_done: list[bool] = []

    def counting_backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    def before_first_layers_backward_pass(*_: object) -> None:
        last_layer_was_done.append(last_layer.mlp.up_proj.weight.grad is not None)

    first_layer.register_full_backward_pre_hook(before_first_layers_backward_pass)

    actual = loss_and_gradients(compile_loss(counting_backend, causal_loss, model), model, tokens_BL)
    causal_loss(model, tokens_BL[:1])  # another call of the model stays plain, and so adds no graph

    torch.testing.assert_close(actual, expected)
    assert last_layer_was_done == [True]
    assert len(graphs) == 3, "one for all layers, one for the final norm, and one for the loss"


@LONG
def test_a_tiny_model_on_a_cpu_compiles_once_for_all_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", partial(torch.compile, backend="aot_eager"))
    monkeypatch.delattr("peers.training.step.compile_by_layer")  # such a model must be compiled as a whole
    torch.compiler.reset()
    model = build_model()
    end_of_document = 0
    step = InnerStep(model, TRAINING, CPU, StepOptions(boundary=end_of_document))
    compiled = step._compiled_loss()

    for position, stance in ((3, "default"), (5, "fail_on_recompile"), (8, "fail_on_recompile")):
        tokens_BL = torch.randint(1, 256, (2, 9))
        tokens_BL[:, position] = end_of_document
        with torch.compiler.set_stance(stance):
            actual = loss_and_gradients(compiled, model, tokens_BL)
        torch.testing.assert_close(actual, loss_and_gradients(step._make_training_loss(), model, tokens_BL))


@LONG
@pytest.mark.filterwarnings("ignore:Dynamo detected a call to a `functools.lru_cache`")  # in transformers
def test_compiled_layers_keep_the_routers_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", partial(torch.compile, backend="eager"))
    router = {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 1.0}
    model = build_model(model_type="mixtral", num_hidden_layers=2, num_key_value_heads=2, **router)
    tokens_BL = random_batch()
    expected = loss_and_gradients(routed_loss, model, tokens_BL, torch.bfloat16)

    actual = loss_and_gradients(compile_by_layer(routed_loss, model), model, tokens_BL, torch.bfloat16)

    torch.testing.assert_close(actual, expected)


def fake_cublas_addmm(total: Any, left: Any, right: Any, dtype: torch.dtype, *, out: Any, **_: Any) -> Any:
    """Add the product of two bfloat16 matrices to a total of a wider dtype, as only cuBLAS can."""
    assert left.dtype == right.dtype == torch.bfloat16
    return torch.addmm(total, left.to(dtype), right.to(dtype), out=out)


@pytest.fixture
def fake_cublas() -> Iterator[None]:
    with _scoped_library("aten", "IMPL") as library:
        library.impl("addmm.dtype_out", fake_cublas_addmm, "CPU")
        yield


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.filterwarnings("ignore:.*should not be instantiated")  # Dynamo does that
@pytest.mark.usefixtures("fake_cublas")
@pytest.mark.parametrize(
    ("backend", "memory_mode"),
    [("aot_eager", "float32"), ("aot_eager", "lean"), pytest.param("inductor", "float32", marks=LAB)],
)
def test_products_that_add_into_gradients_give_the_batchs_gradient_as_weights_change(
    backend: str, memory_mode: str
) -> None:
    model = build_model(num_hidden_layers=2, mlp_bias=True, tie_word_embeddings=True)
    if memory_mode == "lean":
        make_lean(model, "cpu")
    linear_layers = [module for module in model.modules() if isinstance(module, torch.nn.Linear)]
    accumulator = Accumulator(model, causal_loss, CPU, micro_batch=2, on_change=lambda *_: None, precision="bf16")
    accumulator.compiled = compile_loss(backend, causal_loss, model, summing=linear_layers)

    for stance in ("default", "fail_on_recompile"):
        # Five sequences make two compiled passes, and a plain one for the rest.
        tokens_BL = random_batch(sequences=5)
        expected = loss_and_gradients(causal_loss, model, tokens_BL)
        del expected["loss"]

        # With this limit, both layers have to share their code.
        with torch.compiler.set_stance(stance), torch._dynamo.config.patch(recompile_limit=1):
            failure = accumulator.attempt(tokens_BL)

        assert failure is None
        assert max_relative_error(gradients_of(model), expected) < 0.02
        for layer in linear_layers:
            torch.nn.init.normal_(layer.weight, std=0.02)


MakeStep = Callable[[Any], InnerStep]


@pytest.fixture
def make_summing_step(fake_cublas: None, monkeypatch: pytest.MonkeyPatch) -> MakeStep:
    """A function that prepares a model's step as on an NVIDIA card, with two passes a batch, but with no compiler."""
    monkeypatch.setattr("torch.compile", lambda function, **_: function)
    monkeypatch.setattr("peers.training.compiling.StepCompiler._compare_times", lambda *_: _OnlyCompiledFits())
    monkeypatch.setattr("peers.training.attempts.release_memory", lambda: None)

    def make_step(model: Any) -> InnerStep:
        step = InnerStep(model, Training(batch_size=4, sequence_length=8), CPU, StepOptions(precision="bf16"))
        step.device = Device("cuda", "a card", memory_bytes=2**30, precisions=("bf16",))
        step.accumulator.setting = (2, False)  # micro-batches of two, without checkpointing
        assert step.compile() == "steps are compiled"
        return step

    return make_step


def test_a_layer_that_the_loss_does_not_reach_keeps_its_weights(make_summing_step: MakeStep) -> None:
    model = build_model()
    unused_layer = torch.nn.Linear(4, 4)
    model.model.layers[0].indexer = unused_layer  # as in DeepSeek V3.2
    weight_before = unused_layer.weight.detach().clone()
    step = make_summing_step(model)

    step(random_batch(sequences=4))

    assert unused_layer.weight.grad is None
    assert torch.equal(unused_layer.weight, weight_before)


@pytest.mark.parametrize("model_type", ["llama", "gemma3_text", "gpt_neox"])
@pytest.mark.parametrize("is_tied", [False, True], ids=["untied", "tied"])
def test_a_bf16_residual_stream_gives_the_embeddings_their_gradient(
    make_summing_step: MakeStep, model_type: str, is_tied: bool
) -> None:
    model = build_model(model_type=model_type, num_key_value_heads=2, pad_token_id=3, tie_word_embeddings=is_tied)
    # With only eight different tokens, some repeat, and some are the padding token.
    tokens_BL = torch.randint(8, (4, 9), generator=torch.Generator().manual_seed(0))
    step = make_summing_step(model)
    embedding = model.get_input_embeddings()
    loss_and_gradients(causal_loss, model, tokens_BL)
    expected_gradient = embedding.weight.grad

    input_dtypes: set[torch.dtype] = set()
    last_layer = model.get_decoder().layers[-1]
    with last_layer.register_forward_pre_hook(lambda _, inputs: input_dtypes.add(inputs[0].dtype)):
        step.accumulator.backward(tokens_BL)

    assert input_dtypes == {torch.bfloat16}
    assert (embedding.weight.grad - expected_gradient).norm() < 0.03 * expected_gradient.norm()
    assert embedding(tokens_BL).dtype == torch.float32, "outside the step, as for held-out text, nothing has changed"


def test_gradient_sums_reset_after_a_step_a_spot_check_and_a_failed_pass(make_summing_step: MakeStep) -> None:
    model = build_model(tie_word_embeddings=True)
    step = make_summing_step(model)
    tokens_BL = random_batch(sequences=4)
    step(tokens_BL)
    step.accumulator.backward(tokens_BL[:1])  # a spot check computes the gradient of a single sequence
    # With new weights, anything left over from those passes would be wrong.
    model.load_state_dict({name: -tensor for name, tensor in model.state_dict().items()})

    # The second of the batch's two passes runs out of memory, and both are made again.
    fail_once = Mock(side_effect=[None, torch.OutOfMemoryError, None, None])
    with model.model.norm.weight.register_hook(fail_once):
        loss = step.accumulator.backward(tokens_BL)

    assert step.accumulator.compiled
    actual = {"loss": loss} | gradients_of(model)
    assert max_relative_error(actual, loss_and_gradients(causal_loss, model, tokens_BL)) < 0.02


COMPILE_SCRIPT = """
import torch
function = torch.compile(lambda x: (x.sin() * 2 + x).sum())
x = torch.ones(64, requires_grad=True)
function(x).backward()
print(round(float(x.grad[0]), 3))
"""


@LAB  # in CI, tests/unit/sandbox/test_libraries.py compiles in the sandbox
def test_torch_compiles_inside_the_sandbox() -> None:
    result = run_inside([sys.executable, "-c", COMPILE_SCRIPT], limit_s=300)

    assert result.output.strip() == f"{2 * math.cos(1) + 1:.3f}", result.errors


@pytest.mark.parametrize(
    ("width", "batch_size", "length", "micro_batch"),
    [
        pytest.param(1024, 32, 2048, 2, id="about 4096 tokens in a pass"),
        pytest.param(16, 32, 2048, 4, id="twice as many for a narrow model"),
        pytest.param(16, 6, 2048, 3, id="two equal passes rather than four and two"),
        pytest.param(16, 2, 9000, 1, id="at least one sequence"),
    ],
)
def test_a_card_begins_with_even_micro_batches_that_keep_it_busy(
    width: int, batch_size: int, length: int, micro_batch: int
) -> None:
    model = build_model(hidden_size=width, head_dim=8)
    step = InnerStep(model, Training(batch_size=batch_size, sequence_length=length), CPU)
    step.device = Device("cuda", "a large card", memory_bytes=2**40, precisions=("bf16",))

    assert step._make_resident_accumulator(causal_loss).micro_batch == micro_batch
