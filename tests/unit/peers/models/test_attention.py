"""Attention within documents gives the loss and gradients of transformers' dense mask, without making such a mask.

A training sequence holds several documents, each ended by EOS, and a token must attend only to its own. transformers
ensures that with a mask of length x length. Tapestry instead attends to short *spans* of the sequence one by one, or
calls FlashAttention's `varlen_attn` if that passes a *trial* against a known result.
"""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn.attention import SDPBackend, sdpa_kernel

from peers.models import attention, attention_kernels
from peers.models.attention import MASKLESS
from peers.models.loss import causal_loss, loss_for
from peers.models.model import build
from peers.models.packing import within_documents
from tests.long import LONG, lab_after
from tests.unit.peers.models.architectures import EOS, TINY_CONFIGS
from tests.unit.peers.models.fake_flash_attention import fake_flash_attention
from tests.unit.peers.models.operations import OperationRecorder, compile_loss, loss_and_gradients, max_relative_error

LENGTH = 60
LONG_LENGTH = 600

GROUPED_HEADS = TINY_CONFIGS["qwen3"] | {"num_key_value_heads": 1}
WINDOW = {"sliding_window": 11}
GEMMA4 = TINY_CONFIGS["gemma4_text"] | WINDOW | {"num_kv_shared_layers": 0}
NO_DROPOUT = {"attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0}
HARD_CONFIGS = {
    "llama": GROUPED_HEADS,
    "gemma3": TINY_CONFIGS["gemma3"] | {"text_config": GROUPED_HEADS | WINDOW | {"sliding_window_pattern": 2}},
    "gemma3_text": GROUPED_HEADS | WINDOW,
    "gemma4": {"text_config": GEMMA4},
    "gemma4_text": GEMMA4,
    "gpt2": TINY_CONFIGS["gpt2"] | NO_DROPOUT | {"n_positions": LONG_LENGTH},
    "granite": GROUPED_HEADS | WINDOW,
    "mistral": GROUPED_HEADS | WINDOW,
    "olmo3": GROUPED_HEADS | WINDOW,
    "phi3": GROUPED_HEADS | WINDOW,
    "qwen2": GROUPED_HEADS | WINDOW | {"use_sliding_window": True, "max_window_layers": 1},
    "smollm3": GROUPED_HEADS | WINDOW,
}
"""Configs that use what complicates attention, where the architecture has it: grouped heads and sliding windows."""


def build_model(model_type: str, **changes: Any) -> Any:
    """Build a model with Tapestry's attention. Its weights are the same in each call."""
    config = (TINY_CONFIGS | HARD_CONFIGS)[model_type]
    return build(json.dumps(config | {"model_type": model_type} | changes)).train()


def build_model_with_dense_mask(model_type: str) -> Any:
    model = build_model(model_type)
    model.set_attn_implementation("sdpa")
    return model


def make_batch(length: int = LENGTH, document_ends: tuple[int, ...] = (0, 1, 5, 9, 50)) -> Tensor:
    """Return two sequences: one of several documents, and one from the middle of a single document."""
    tokens_BL = torch.randint(EOS - 1, (2, length + 1), generator=torch.Generator().manual_seed(0))
    tokens_BL[0, list(document_ends)] = EOS
    return tokens_BL


def run_pass(model: Any, tokens_BL: Tensor, dtype: torch.dtype | None = None) -> dict[str, Tensor]:
    """Return the loss and the gradients with attention within documents, under autocast if `dtype` is given."""
    loss = within_documents(model, causal_loss, EOS)
    return loss_and_gradients(loss, model, tokens_BL, dtype, scale=1024 if dtype else 1)


def has_dense_mask(recorder: OperationRecorder) -> bool:
    return any(result.shape[-2:] == (LENGTH, LENGTH) for result in recorder.results)


def quadratic_operations(recorder: OperationRecorder) -> list[str]:
    """Return the operations whose result has two dimensions near `LONG_LENGTH`, or beyond."""
    operations: list[str] = []
    for result in recorder.results:
        long_dimensions = [size for size in result.shape if size >= 400]
        if len(long_dimensions) > 1:
            operations.append(result.operation)
    return operations


@pytest.fixture
def short_spans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make even the short sequences of these tests consist of several spans."""
    monkeypatch.setattr(attention_kernels, "SPAN", 16)


@pytest.mark.usefixtures("short_spans")
@pytest.mark.parametrize("model_type", sorted(MASKLESS | HARD_CONFIGS.keys()))
def test_loss_and_gradients_match_a_dense_mask_without_building_one(model_type: str) -> None:
    with OperationRecorder() as with_mask:
        expected = run_pass(build_model_with_dense_mask(model_type), make_batch())
    model = build_model(model_type)

    with OperationRecorder() as without_mask:
        actual = run_pass(model, make_batch())

    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-5)
    assert has_dense_mask(with_mask)
    assert not has_dense_mask(without_mask)


@pytest.mark.parametrize("model_type", ["llama", "mistral", "deepseek_v3"])
@pytest.mark.parametrize("document_ends", [(), (3, 40, 41, 500)], ids=["one document", "several"])
def test_no_tensor_grows_with_the_square_of_the_length(model_type: str, document_ends: tuple[int, ...]) -> None:
    model = build_model(model_type, num_hidden_layers=1)

    with OperationRecorder() as recorder:
        run_pass(model, make_batch(LONG_LENGTH, document_ends), torch.bfloat16)

    assert not quadratic_operations(recorder)


@pytest.mark.usefixtures("short_spans")
@pytest.mark.parametrize("document_ends", [(), (0, 5, 40)], ids=["one document", "several"])
@pytest.mark.parametrize("model_type", ["llama", "gemma3_text"])
def test_without_a_fused_kernel_no_scores_are_kept(model_type: str, document_ends: tuple[int, ...]) -> None:
    """Torch's kernel `MATH` is the only one that trains on a Mac."""
    model = build_model(model_type)
    tokens_BL = make_batch(document_ends=document_ends)

    def run_with(backend: SDPBackend) -> tuple[dict[str, Tensor], int]:
        kept: dict[int, torch.UntypedStorage] = {}

        def keep(tensor: Tensor) -> Tensor:
            kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
            return tensor

        with sdpa_kernel(backend), torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            return run_pass(model, tokens_BL), sum(storage.nbytes() for storage in kept.values())

    expected, fused_bytes = run_with(SDPBackend.FLASH_ATTENTION)
    actual, unfused_bytes = run_with(SDPBackend.MATH)

    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-5)
    assert unfused_bytes <= fused_bytes


@pytest.mark.usefixtures("short_spans")
def test_the_operator_for_compiled_layers_works_without_a_fused_kernel() -> None:
    query_key_value = [torch.randn(2, 40, 2, 8, requires_grad=True) for _ in range(3)]

    def gradients_with(backend: SDPBackend) -> tuple[Tensor, ...]:
        with sdpa_kernel(backend):
            output, _ = attention._opaque_attend(*query_key_value, None, 0, 0.3)
            return torch.autograd.grad(output.square().sum(), query_key_value)

    expected = gradients_with(SDPBackend.FLASH_ATTENTION)
    torch.testing.assert_close(gradients_with(SDPBackend.MATH), expected, rtol=1e-3, atol=1e-4)


def test_an_accelerator_without_flash_attention_gets_no_grouped_heads(monkeypatch: pytest.MonkeyPatch) -> None:
    """With grouped heads, torch could use only the kernel that keeps all attention scores in memory."""
    calls: list[dict[str, Any]] = []

    def record_call(query: Tensor, key: Tensor, *_: Any, is_causal: bool, enable_gqa: bool, **__: Any) -> Tensor:
        calls.append({"key_heads": key.shape[1], "is_causal": is_causal, "enable_gqa": enable_gqa})
        return query

    monkeypatch.setattr("torch.nn.functional.scaled_dot_product_attention", record_call)
    # The meta device stands for the accelerator. Four query heads share two key heads.
    query = torch.empty(1, 64, 4, 8, device="meta")
    key = torch.empty(1, 64, 2, 8, device="meta")

    attention.attend(query, key, key, begins_BL=None, window=0, scale=1.0)

    assert calls == [{"key_heads": 4, "is_causal": True, "enable_gqa": False}]


def test_many_short_documents_share_calls() -> None:
    model = build_model("llama", num_hidden_layers=1)
    one_token_documents = torch.full((2, 257), EOS)

    with OperationRecorder() as recorder:
        run_pass(model, one_token_documents)

    # Each call of the kernel returns one result with four dimensions.
    kernel_results = [result for result in recorder.results if result.operation.endswith("attention_for_cpu")]
    assert sum(len(result.shape) == 4 for result in kernel_results) == 2


@pytest.mark.parametrize(
    ("model_type", "changes"),
    [("gpt_oss", {}), ("gpt2", {"attn_pdrop": 0.1}), ("gemma4_text", {"num_kv_shared_layers": 2})],
    ids=["attention sinks", "dropout", "shared keys"],
)
def test_sinks_dropout_and_shared_keys_keep_the_attention_of_transformers(
    model_type: str, changes: dict[str, Any]
) -> None:
    assert build_model(model_type, **changes).config._attn_implementation in ("eager", "sdpa")


def test_generating_with_padding_and_a_cache_gives_the_logits_of_transformers() -> None:
    prompts_BL = make_batch(length=20, document_ends=())
    mask_BL = torch.ones_like(prompts_BL)
    mask_BL[1, :4] = 0  # the second prompt is padded on the left

    def generate_logits(model: Any) -> Any:
        options = {"max_new_tokens": 3, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
        return model.eval().generate(prompts_BL, attention_mask=mask_BL, **options).logits

    expected = generate_logits(build_model_with_dense_mask("mistral"))
    torch.testing.assert_close(generate_logits(build_model("mistral")), expected)


@pytest.mark.parametrize("model_type", ["mixtral", "gemma3"])
def test_saved_configs_do_not_mention_tapestry(model_type: str, tmp_path: Path) -> None:
    build_model(model_type).save_pretrained(tmp_path)

    assert "tapestry" not in (tmp_path / "config.json").read_text()


@pytest.mark.parametrize("model_type", ["llama", "mistral"])
def test_document_attention_runs_on_fake_tensors(model_type: str) -> None:
    """Fake tensors have shapes but no values, and serve to measure the memory of large models."""
    with FakeTensorMode(allow_non_fake_inputs=True):
        model = build_model(model_type, num_hidden_layers=1)
        with OperationRecorder() as recorder:
            run_pass(model, torch.zeros(1, LONG_LENGTH + 1, dtype=torch.int64), torch.bfloat16)

    assert not quadratic_operations(recorder)


@pytest.mark.parametrize(("model_type", "dtype"), [("gemma3", torch.bfloat16), ("deepseek_v3", torch.float16)])
def test_varlen_attention_is_used_where_it_passes_the_trial(model_type: str, dtype: torch.dtype) -> None:
    # A padding token's embedding would be zero, and its gradient would overflow fp16.
    model = build_model(model_type, pad_token_id=None)
    expected = run_pass(model, make_batch(), dtype)

    with fake_flash_attention() as kernel_calls:
        run_pass(model, make_batch(), dtype)  # includes the trial
        kernel_calls.clear()
        actual = run_pass(model, make_batch(), dtype)

    assert kernel_calls == ["forward"] * 2 + ["backward"] * 2, "one call for each layer, and no second trial"
    assert max_relative_error(actual, expected) < 0.03


@LONG
def test_compiled_varlen_attention_makes_one_forward_pass_and_the_same_gradients() -> None:
    query_key_value = [torch.randn(2, 12, heads, 8).bfloat16().requires_grad_() for heads in (4, 2, 2)]
    begins_document_BL = (torch.arange(12) % 7 == 0).repeat(2, 1)
    compiled_attend = torch.compile(attention.attend, backend="aot_eager", fullgraph=True)

    def gradients_with(attend: Any) -> tuple[Tensor, ...]:
        output = attend(*query_key_value, begins_document_BL, window=5, scale=0.3)
        return torch.autograd.grad(output.square().sum(), query_key_value)

    with fake_flash_attention() as kernel_calls:
        expected = gradients_with(attention.attend)
        kernel_calls.clear()
        actual = gradients_with(compiled_attend)

    assert kernel_calls == ["forward", "backward"]
    assert all(map(torch.equal, actual, expected, strict=True))


@pytest.mark.parametrize("fault", ["documents", "window", "scale", "gradient"])
def test_a_wrong_kernel_fails_the_trial_and_is_not_used(fault: str) -> None:
    model = build_model("llama")
    model.activation_checkpointing_enable()
    expected = run_pass(model, make_batch(), torch.bfloat16)

    with fake_flash_attention(fault), pytest.warns(UserWarning, match="varlen_attn is wrong on cpu"):
        actual = run_pass(model, make_batch(), torch.bfloat16)

    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.usefixtures("short_spans")
@pytest.mark.parametrize("backend", lab_after(1, ["aot_eager", "inductor"]))
def test_compiled_layers_need_no_mask_and_serve_all_documents(backend: str) -> None:
    model = build_model("qwen2")
    model.activation_checkpointing_enable()
    loss = within_documents(model, loss_for(model, tokens=2 * LENGTH, memory_bytes=1), EOS)
    compiled = compile_loss(backend, loss, model)
    loss_and_gradients(compiled, model, make_batch(document_ends=()), torch.bfloat16)

    # The code that was compiled for a single document serves several, both with spans and with FlashAttention.
    with torch.compiler.set_stance("fail_on_recompile"):
        expected = loss_and_gradients(loss, model, make_batch(), torch.bfloat16)
        with torch.profiler.profile(record_shapes=True, acc_events=True) as profile:
            with_spans = loss_and_gradients(compiled, model, make_batch(), torch.bfloat16)
        with fake_flash_attention() as kernel_calls:
            with_flash = loss_and_gradients(compiled, model, make_batch(), torch.bfloat16)

    assert max_relative_error(with_spans, expected) < 0.03
    assert max_relative_error(with_flash, expected) < 0.03
    assert "backward" in kernel_calls[4:], "the kernel is used after the calls of its trial"

    # The profiler has seen the queries, so it would have seen a mask too.
    input_shapes: list[list[int]] = []
    for event in profile.events():
        input_shapes += event.input_shapes
    query_shape = [2, LENGTH, 2, 16]
    assert query_shape in input_shapes
    assert not any(shape[-2:] == [LENGTH, LENGTH] for shape in input_shapes)
