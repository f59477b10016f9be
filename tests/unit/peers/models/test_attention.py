"""Attention inside documents gives the loss and the gradients of transformers' dense mask, and makes no such mask."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from peers.models import attention, attention_kernels
from peers.models.attention import MASKLESS
from peers.models.loss import causal_loss, loss_for
from peers.models.model import build
from peers.models.packing import within_documents
from tests.long import LONG, lab_after
from tests.unit.peers.models.architectures import EOS, TINY_CONFIGS
from tests.unit.peers.models.fake_flash_attention import imitated_flash
from tests.unit.peers.models.operations import OperationRecorder, compile_loss, loss_and_gradients, max_relative_error

GROUPED = TINY_CONFIGS["qwen3"] | {"num_key_value_heads": 1}
WINDOW = {"sliding_window": 11}
GEMMA4 = TINY_CONFIGS["gemma4_text"] | WINDOW | {"num_kv_shared_layers": 0}
KINDS = {
    "llama": GROUPED,
    "gemma3": TINY_CONFIGS["gemma3"] | {"text_config": GROUPED | WINDOW | {"sliding_window_pattern": 2}},
    "gemma4": {"text_config": GEMMA4},
    "gemma4_text": GEMMA4,
    "gpt2": TINY_CONFIGS["gpt2"] | {"attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "n_positions": 600},
    "qwen2": GROUPED | WINDOW | {"use_sliding_window": True, "max_window_layers": 1},
}
KINDS |= dict.fromkeys(("mistral", "olmo3", "phi3", "smollm3", "granite", "gemma3_text"), GROUPED | WINDOW)
KINDS |= {name: TINY_CONFIGS[name] for name in sorted(MASKLESS - KINDS.keys())}


def model_of(kind: str, **changes: Any) -> Any:
    return build(json.dumps((KINDS.get(kind) or TINY_CONFIGS[kind]) | {"model_type": kind} | changes)).train()


def with_mask(kind: str) -> Any:
    model = model_of(kind)
    model.set_attn_implementation("sdpa")
    return model


def packed(length: int = 60, ends: tuple[int, ...] = (0, 1, 5, 9, 50)) -> torch.Tensor:
    """Two sequences: one of several documents, and one from the middle of a document."""
    tokens_BL = torch.randint(EOS - 1, (2, length + 1), generator=torch.Generator().manual_seed(0))
    tokens_BL[0, list(ends)] = EOS
    return tokens_BL


def of_documents(model: Any, tokens_BL: torch.Tensor, dtype: Any = None) -> dict[str, torch.Tensor]:
    return loss_and_gradients(within_documents(model, causal_loss, EOS), model, tokens_BL, dtype, 1024 if dtype else 1)


def squares(seen: OperationRecorder, length: int) -> list[str]:
    return [name for name, shape, _ in seen.made if sum(size >= length for size in shape) > 1]


@pytest.fixture
def _short_spans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attention_kernels, "SPAN", 16)


@pytest.mark.usefixtures("_short_spans")
@pytest.mark.parametrize("kind", KINDS)
def test_loss_and_gradients_match_a_dense_mask_without_building_one(kind: str) -> None:
    with OperationRecorder() as masked:
        wanted = of_documents(with_mask(kind), packed())
    model = model_of(kind)
    with OperationRecorder() as seen:
        ours = of_documents(model, packed())
    torch.testing.assert_close(ours, wanted, rtol=1e-3, atol=1e-5)
    assert any(shape[-2:] == (60, 60) for _, shape, _ in masked.made)
    assert not any(shape[-2:] == (60, 60) for _, shape, _ in seen.made)


@pytest.mark.parametrize("kind", ["llama", "mistral", "deepseek_v3"])
@pytest.mark.parametrize("ends", [(), (3, 40, 41, 500)], ids=["one document", "several"])
def test_no_tensor_grows_with_the_square_of_the_length(kind: str, ends: tuple[int, ...]) -> None:
    model = model_of(kind, num_hidden_layers=1)
    with OperationRecorder() as seen:
        of_documents(model, packed(600, ends), torch.bfloat16)
    assert not squares(seen, 400)


def test_an_accelerator_without_flash_attention_gets_no_grouped_heads(monkeypatch: pytest.MonkeyPatch) -> None:
    """With grouped heads, torch could use only the kernel that keeps all attention scores in memory."""
    asked: list[tuple[int, bool, bool]] = []

    def sdpa(query: torch.Tensor, key: torch.Tensor, *_: Any, is_causal: bool, enable_gqa: bool, **__: Any) -> Any:
        asked.append((key.shape[1], is_causal, enable_gqa))
        return query

    monkeypatch.setattr("torch.nn.functional.scaled_dot_product_attention", sdpa)
    query, key = (torch.empty(1, 64, heads, 8, device="meta") for heads in (4, 2))
    attention.attend(query, key, key, None, 0, 1.0)
    assert asked == [(4, True, False)]


def test_many_short_documents_share_calls() -> None:
    model = model_of("llama", num_hidden_layers=1)
    with OperationRecorder() as seen:
        of_documents(model, torch.full((2, 257), EOS))
    assert sum(name.endswith("attention_for_cpu") and len(shape) == 4 for name, shape, _ in seen.made) == 2


@pytest.mark.parametrize(
    ("kind", "changes"), [("gpt_oss", {}), ("gpt2", {"attn_pdrop": 0.1}), ("gemma4_text", {"num_kv_shared_layers": 2})]
)
def test_sinks_dropout_and_shared_keys_keep_the_attention_of_transformers(kind: str, changes: dict[str, Any]) -> None:
    assert model_of(kind, **changes).config._attn_implementation in ("eager", "sdpa")


def test_padding_and_a_cache_keep_their_meaning() -> None:
    tokens_BL = packed(20, ())
    arguments = {"attention_mask": (torch.arange(21) >= torch.tensor([[0], [4]])).long(), "max_new_tokens": 3}
    arguments |= {"do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    ours, wanted = (made("mistral").eval().generate(tokens_BL, **arguments).logits for made in (model_of, with_mask))
    torch.testing.assert_close(ours, wanted)


@pytest.mark.parametrize("kind", ["mixtral", "gemma3"])
def test_saved_configs_do_not_mention_tapestry(kind: str, tmp_path: Path) -> None:
    model_of(kind).save_pretrained(tmp_path)
    assert "tapestry" not in (tmp_path / "config.json").read_text()


@pytest.mark.parametrize("kind", ["llama", "mistral"])
def test_document_attention_runs_on_fake_tensors(kind: str) -> None:
    with FakeTensorMode(allow_non_fake_inputs=True):
        model = model_of(kind, num_hidden_layers=1)
        with OperationRecorder() as seen:
            of_documents(model, torch.zeros(1, 601, dtype=torch.int64), torch.bfloat16)
    assert not squares(seen, 400)


@pytest.mark.parametrize(("kind", "dtype"), [("gemma3", torch.bfloat16), ("deepseek_v3", torch.float16)])
def test_varlen_attention_is_used_where_it_passes_the_trial(kind: str, dtype: torch.dtype) -> None:
    model = model_of(kind, pad_token_id=None)  # padding's embedding is zero, and its gradient overflows fp16
    wanted = of_documents(model, packed(), dtype)
    with imitated_flash() as passes:
        of_documents(model, packed(), dtype)
        passes.clear()
        ours = of_documents(model, packed(), dtype)
    assert passes == ["forward"] * 2 + ["backward"] * 2, "one call a layer, and no second trial"
    assert max_relative_error(ours, wanted) < 0.03


@LONG
def test_compiled_varlen_attention_makes_one_forward_pass_and_the_same_gradients() -> None:
    leaves = [torch.randn(2, 12, heads, 8).bfloat16().requires_grad_() for heads in (4, 2, 2)]
    arguments = *leaves, (torch.arange(12) % 7 == 0).repeat(2, 1), 5, 0.3
    compiled = torch.compile(attention.attend, backend="aot_eager", fullgraph=True)
    with imitated_flash() as passes:
        wanted = torch.autograd.grad(attention.attend(*arguments).square().sum(), leaves)
        passes.clear()
        ours = torch.autograd.grad(compiled(*arguments).square().sum(), leaves)
    assert passes == ["forward", "backward"]
    assert all(map(torch.equal, ours, wanted))


@pytest.mark.parametrize("fault", ["documents", "window", "scale", "gradient"])
def test_a_wrong_kernel_fails_the_trial(fault: str) -> None:
    model = model_of("llama")
    model.activation_checkpointing_enable()
    wanted = of_documents(model, packed(), torch.bfloat16)
    with imitated_flash(fault), pytest.warns(UserWarning, match="varlen_attn is wrong on cpu"):
        torch.testing.assert_close(of_documents(model, packed(), torch.bfloat16), wanted, rtol=0, atol=0)


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.usefixtures("_short_spans")
@pytest.mark.parametrize("backend", lab_after(1, ["aot_eager", "inductor"]))
def test_compiled_layers_need_no_mask_and_serve_all_documents(backend: str) -> None:
    model = model_of("qwen2")
    model.activation_checkpointing_enable()
    loss = within_documents(model, loss_for(model, 120, memory_bytes=1), EOS)
    compiled = compile_loss(backend, loss, model)
    loss_and_gradients(compiled, model, packed(ends=()), torch.bfloat16)
    with torch.compiler.set_stance("fail_on_recompile"):
        wanted = loss_and_gradients(loss, model, packed(), torch.bfloat16)
        with torch.profiler.profile(record_shapes=True, acc_events=True) as profile:
            assert max_relative_error(loss_and_gradients(compiled, model, packed(), torch.bfloat16), wanted) < 0.03
        with imitated_flash() as passes:
            assert max_relative_error(loss_and_gradients(compiled, model, packed(), torch.bfloat16), wanted) < 0.03
    assert "backward" in passes[4:]
    shapes = [shape for event in profile.events() for shape in event.input_shapes]
    assert [2, 60, 2, 16] in shapes
    assert not any(shape[-2:] == [60, 60] for shape in shapes)
