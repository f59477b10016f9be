"""Compiled steps are kept only if they are faster, and a machine that cannot compile still trains."""

import json
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import torch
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

CPU = Device("cpu", "a small machine", 2**30, ("fp32",))
TRAINING = Training(batch_size=2, sequence_length=8)
CONFIG = json.dumps(
    {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 16,
        "intermediate_size": 24,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
)


def attempted(monkeypatch: pytest.MonkeyPatch, compiled: Callable[..., Any]) -> tuple[str, bool]:
    """The message about compiling, and whether the compiled loss was kept."""
    monkeypatch.setattr(InnerStep, "_compiled_loss", lambda *_: compiled)
    step = InnerStep(build(CONFIG), TRAINING, CPU)
    before = [parameter.detach().clone() for parameter in step.model.parameters()]
    said = step.compile()
    assert all(map(torch.equal, before, step.model.parameters()))
    assert all(parameter.grad is None for parameter in step.model.parameters())
    return said, step.accumulator.compiled is not None


def test_compiled_steps_are_kept_only_if_faster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.training.compiling.median", lambda taken: next(medians))
    medians = iter([2.0, 1.0])
    assert attempted(monkeypatch, lambda *words: causal_loss(*words)) == (
        "steps are compiled, and take 50% of the time",
        True,
    )
    medians = iter([2.0, 2.0])
    said, is_kept = attempted(monkeypatch, lambda *words: causal_loss(*words))
    assert "would not make them faster" in said
    assert not is_kept


def test_machine_that_slows_down_does_not_bias_the_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    passes = 0

    def attempt(accumulator: Accumulator, _: torch.Tensor) -> None:
        nonlocal now_s, passes
        passes += 1
        now_s += 0.01 * 1.05**passes * (1 if accumulator.compiled is None else 0.9)

    monkeypatch.setattr(Accumulator, "attempt", attempt)
    monkeypatch.setattr("peers.training.compiling.thread_cpu_s", lambda: now_s)
    assert attempted(monkeypatch, causal_loss)[1]


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (RuntimeError("no C++ compiler was found\nand more"), "cannot do that here (no C++ compiler was found)"),
        (BackendCompilerFailed(len, RuntimeError("Failed to find C compiler"), None), "(Failed to find C compiler)"),
        (InductorError(CppCompileError(["g++"], "a.c:1: error: no Python.h"), None), "a.c:1: error: no Python.h)"),
        (InductorError(torch.OutOfMemoryError("out of memory"), None), "that needs more memory (out of memory)"),
    ],
)
def test_machine_that_cannot_compile_still_trains(
    monkeypatch: pytest.MonkeyPatch, error: Exception, words: str
) -> None:
    def broken(*_: object) -> None:
        raise error

    said, is_kept = attempted(monkeypatch, broken)
    assert words in said
    assert not is_kept
    assert ("install g++" in said) == ("memory" not in words)


def test_a_later_compilation_that_fails_leaves_plain_steps() -> None:
    def compiles_again(*_: object) -> None:
        raise InductorError(OSError("No space left on device"), None)

    messages: list[str] = []
    step = InnerStep(build(CONFIG), TRAINING, CPU, on_change=lambda _, reason: messages.append(reason))
    step.accumulator.compiled = compiles_again
    assert step(torch.randint(256, (2, 9))).isfinite()
    assert step.updater.pop_step_outcomes() == [True]
    assert messages == ["steps are not compiled from now on (No space left on device)"]


def test_code_is_compiled_beside_the_optimizers_states_and_for_one_micro_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    step = InnerStep(build(CONFIG), TRAINING, CPU)
    seen = set[tuple[int, int]]()

    def compiled(model: Any, tokens_BL: torch.Tensor) -> torch.Tensor:
        seen.add((len(tokens_BL), len(step.inner.state)))
        return causal_loss(model, tokens_BL)

    medians = iter([2.0, 1.0])
    monkeypatch.setattr("peers.training.compiling.median", lambda taken: next(medians))
    monkeypatch.setattr("peers.training.compiling.COMPILE_INTERVAL_S", 0.0)
    monkeypatch.setattr(step.compiler, "_make_compiled_loss", lambda *_: compiled)
    step.compile()
    assert not step.compiler.is_due
    step.accumulator.micro_batch = 1
    step(torch.randint(256, (2, 9)))
    assert seen == {(2, len(list(step.model.parameters())))}
    assert step.compiler.is_due


@pytest.mark.parametrize(("plain_fits", "compiled_fits"), [(2, 4), (4, 2), (4, 0)])
def test_compiled_passes_find_their_own_micro_batch_and_only_two_are_timed(
    monkeypatch: pytest.MonkeyPatch, plain_fits: int, compiled_fits: int
) -> None:
    compiled_passes: set[float] = set()

    def accumulate(accumulator: Accumulator, tokens_BL: torch.Tensor, _: object) -> None:
        if accumulator.compiled is not None:
            compiled_passes.add(len(tokens_BL) / accumulator.micro_batch)
        if accumulator.micro_batch > (plain_fits if accumulator.compiled is None else compiled_fits):
            raise torch.OutOfMemoryError

    medians = iter([2.0, 1.0])
    monkeypatch.setattr("peers.training.compiling.median", lambda taken: next(medians))
    monkeypatch.setattr("peers.training.attempts.release_memory", lambda: None)
    monkeypatch.setattr(Accumulator, "_accumulate", accumulate)
    step = InnerStep(build(CONFIG), Training(batch_size=64, sequence_length=512), CPU)
    assert step.compile().startswith("steps are compiled") == bool(compiled_fits)
    assert step.accumulator.setting == (compiled_fits or plain_fits, False)
    assert compiled_passes == {2}


def as_cublas(total: Any, left: Any, right: Any, dtype: torch.dtype, *, out: Any, **_: Any) -> Any:
    assert left.dtype == right.dtype == torch.bfloat16
    return torch.addmm(total, left.to(dtype), right.to(dtype), out=out)


def model_with(**changes: Any) -> Any:
    return build(json.dumps(json.loads(CONFIG) | changes)).train()


@LONG
def test_layers_share_one_graph_and_hand_in_their_gradients_one_by_one() -> None:
    model = model_with(num_hidden_layers=3)
    tokens_BL = torch.randint(256, (2, 9))
    graphs = []
    had_gradient = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    wanted, (first, _, last) = loss_and_gradients(causal_loss, model, tokens_BL), model.model.layers
    first.register_full_backward_pre_hook(lambda *_: had_gradient.append(last.mlp.up_proj.weight.grad is not None))
    torch.testing.assert_close(loss_and_gradients(compile_loss(backend, causal_loss, model), model, tokens_BL), wanted)
    causal_loss(model, tokens_BL[:1])
    assert had_gradient == [True] and len(graphs) == 3, "a layer, the final norm and the loss; other calls are plain"


@LONG
def test_a_tiny_model_on_a_cpu_compiles_once_for_all_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", partial(torch.compile, backend="aot_eager"))
    monkeypatch.delattr("peers.training.step.compile_by_layer")
    torch.compiler.reset()
    step = InnerStep(model := model_with(), TRAINING, CPU, StepOptions(boundary=0))
    compiled = step._compiled_loss()
    for border, stance in ((3, "default"), (5, "fail_on_recompile"), (8, "fail_on_recompile")):
        tokens_BL = torch.randint(1, 256, (2, 9)).index_fill(1, torch.tensor(border), 0)
        with torch.compiler.set_stance(stance):
            ours = loss_and_gradients(compiled, model, tokens_BL)
        torch.testing.assert_close(ours, loss_and_gradients(step.loss_of_text, model, tokens_BL))


@LONG
@pytest.mark.filterwarnings("ignore:Dynamo detected a call to a `functools.lru_cache`")  # in transformers
def test_compiled_layers_keep_the_routers_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.compile", partial(torch.compile, backend="eager"))
    routed = {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 1.0}
    model = model_with(model_type="mixtral", num_hidden_layers=2, num_key_value_heads=2, **routed)
    wanted = loss_and_gradients(routed_loss, model, tokens_BL := torch.randint(256, (2, 9)), torch.bfloat16)
    torch.testing.assert_close(
        loss_and_gradients(compile_by_layer(routed_loss, model), model, tokens_BL, torch.bfloat16), wanted
    )


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.filterwarnings("ignore:.*should not be instantiated")  # Dynamo does that
@pytest.mark.parametrize(
    ("backend", "is_lean"),
    [("aot_eager", False), ("aot_eager", True), pytest.param("inductor", False, marks=LAB)],
)
def test_products_that_add_into_gradients_give_the_batchs_gradient_as_weights_change(
    backend: str, is_lean: bool
) -> None:
    model = model_with(num_hidden_layers=2, mlp_bias=True, tie_word_embeddings=True)
    if is_lean:
        make_lean(model, "cpu")
    linear = [each for each in model.modules() if isinstance(each, torch.nn.Linear)]
    accumulator = Accumulator(model, causal_loss, CPU, 2, lambda *_: None, "bf16")
    accumulator.compiled = compile_loss(backend, causal_loss, model, linear)
    for stance in ("default", "fail_on_recompile"):
        wanted = loss_and_gradients(
            causal_loss, model, tokens_BL := torch.randint(256, (5, 9))
        )  # the fifth is a plain pass
        with _scoped_library("aten", "IMPL") as library, torch.compiler.set_stance(stance):
            library.impl("addmm.dtype_out", as_cublas, "CPU")
            with torch._dynamo.config.patch(recompile_limit=1):  # both layers share their code
                assert accumulator.attempt(tokens_BL) is None
        del wanted["loss"]
        assert max_relative_error({name: each.grad for name, each in model.named_parameters()}, wanted) < 0.02
        for each in linear:
            torch.nn.init.normal_(each.weight, std=0.02)


@pytest.fixture
def summing_step(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Any], InnerStep]]:
    """Makes steps with an NVIDIA card's compiled passes, but without the compiler."""

    def make(model: Any) -> InnerStep:
        step = InnerStep(model, Training(batch_size=4, sequence_length=8), CPU, StepOptions(precision="bf16"))
        step.device, step.accumulator.setting = Device("cuda", "a card", 2**30, ("bf16",)), (2, False)
        assert step.compile() == "steps are compiled"
        return step

    monkeypatch.setattr("torch.compile", lambda function, **_: function)
    monkeypatch.setattr("peers.training.compiling.StepCompiler._compare_times", lambda *_: _OnlyCompiledFits())
    monkeypatch.setattr("peers.training.attempts.release_memory", lambda: None)
    with _scoped_library("aten", "IMPL") as library:
        library.impl("addmm.dtype_out", as_cublas, "CPU")
        yield make


def test_a_layer_that_the_loss_does_not_reach_keeps_its_weights(summing_step: Any) -> None:
    model = model_with()
    model.model.layers[0].indexer = indexer = torch.nn.Linear(4, 4)  # as in DeepSeek V3.2
    before = indexer.weight.detach().clone()
    summing_step(model)(torch.randint(256, (4, 9)))
    assert indexer.weight.grad is None
    assert torch.equal(indexer.weight, before)


@pytest.mark.parametrize("kind", ["llama", "gemma3_text", "gpt_neox"])
@pytest.mark.parametrize("is_tied", [False, True])
def test_a_bf16_residual_stream_gives_the_embeddings_their_gradient(
    summing_step: Any, kind: str, is_tied: bool
) -> None:
    model = model_with(model_type=kind, num_key_value_heads=2, pad_token_id=3, tie_word_embeddings=is_tied)
    types = set()
    tokens_BL = torch.randint(8, (4, 9), generator=torch.Generator().manual_seed(0))  # with repeats and padding
    step = summing_step(model)
    weight = model.get_input_embeddings().weight
    loss_and_gradients(causal_loss, model, tokens_BL)
    wanted = weight.grad
    with model.get_decoder().layers[-1].register_forward_pre_hook(lambda _, inputs: types.add(inputs[0].dtype)):
        step.accumulator.backward(tokens_BL)
    assert types == {torch.bfloat16}
    assert (weight.grad - wanted).norm() < 0.03 * wanted.norm()
    assert model.get_input_embeddings()(tokens_BL).dtype == torch.float32, "held-out text is scored as before"


def test_gradient_sums_reset_after_a_step_a_spot_check_and_a_failed_pass(summing_step: Any) -> None:
    step = summing_step(model := model_with(tie_word_embeddings=True))
    step(tokens_BL := torch.randint(256, (4, 9)))
    step.accumulator.backward(tokens_BL[:1])
    model.load_state_dict({name: -each for name, each in model.state_dict().items()})
    with model.model.norm.weight.register_hook(Mock(side_effect=[None, torch.OutOfMemoryError, None, None])):
        found = {"loss": step.accumulator.backward(tokens_BL)}
    found |= {name: each.grad for name, each in model.named_parameters()}
    assert step.accumulator.compiled
    assert max_relative_error(found, loss_and_gradients(causal_loss, model, tokens_BL)) < 0.02


@pytest.mark.lab  # tests/unit/sandbox/test_libraries.py compiles in CI
def test_torch_compiles_inside_the_sandbox() -> None:
    script = (
        "import torch; f = torch.compile(lambda x: (x.sin() * 2 + x).sum()); "
        "x = torch.ones(64, requires_grad=True); f(x).backward(); print(round(float(x.grad[0]), 3))"
    )
    came = run_inside([sys.executable, "-c", script], 300)
    assert came.output.strip() == "2.081", came.errors


@pytest.mark.parametrize(
    ("width", "rows", "length", "micro_batch"),
    [(1024, 32, 2048, 2), (16, 32, 2048, 4), (16, 6, 2048, 3), (16, 2, 9000, 1)],
)
def test_a_card_begins_with_even_micro_batches_that_keep_it_busy(
    width: int, rows: int, length: int, micro_batch: int
) -> None:
    step = InnerStep(model_with(hidden_size=width, head_dim=8), Training(batch_size=rows, sequence_length=length), CPU)
    step.device = Device("cuda", "a large card", 2**40, ("bf16",))
    assert step._make_resident_accumulator(causal_loss).micro_batch == micro_batch
