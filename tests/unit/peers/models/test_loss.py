"""Computing the loss in pieces gives the plain loss and gradients: in every precision, sharded and compiled."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode

from peers.models.head import has_plain_head
from peers.models.loss import causal_loss, causal_loss_in_pieces, loss_for
from peers.models.model import build
from peers.models.weights import weightless
from tests.long import LAB, LONG
from tests.unit.peers.models.operations import OperationRecorder, compile_loss, loss_and_gradients, max_relative_error

WORDS = 600
SMALL = {"vocab_size": WORDS, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 1}
SMALL |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 16}
KINDS: dict[str, dict[str, Any]] = {
    "tied": {"model_type": "llama", "tie_word_embeddings": True},
    "untied": {"model_type": "llama"},
    "biased": {"model_type": "phi"},
    "capped": {"model_type": "gemma3_text", "final_logit_softcapping": 0.5},
    "scaled": {"model_type": "granite", "logits_scaling": 6.0},
}
TOKENS_BL = torch.randint(WORDS, (3, 41), generator=torch.Generator().manual_seed(0))


def model_of(kind: str, **changes: Any) -> Any:
    return build(json.dumps(SMALL | KINDS[kind] | changes), seed=1)


@pytest.fixture(autouse=True)
def _three_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.models.loss.VOCABULARY_PIECE", 256)


@pytest.mark.parametrize("kind", KINDS)
def test_pieces_give_the_same_loss_and_gradients(kind: str) -> None:
    model = model_of(kind)
    before = loss_and_gradients(causal_loss, model, TOKENS_BL)
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss_in_pieces
    torch.testing.assert_close(
        loss_and_gradients(causal_loss_in_pieces, model, TOKENS_BL), before, rtol=1e-4, atol=1e-6
    )
    with torch.no_grad():
        torch.testing.assert_close(causal_loss_in_pieces(model, TOKENS_BL), before["loss"])
        assert torch.equal(causal_loss(model, TOKENS_BL), before["loss"]), "the model still gives its logits"


def test_loss_in_pieces_is_chosen_by_the_size_of_the_logits() -> None:
    model = model_of("tied")
    assert loss_for(model, tokens=1000, memory_bytes=2**30) is causal_loss
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss_in_pieces
    assert loss_for(nn.Linear(2, 2), tokens=1000, memory_bytes=1) is causal_loss
    assert model.training


@pytest.mark.parametrize("change", [torch.relu, lambda logits: logits[..., :-8], lambda logits: logits + 1])
def test_model_that_postprocesses_its_logits_keeps_the_plain_loss(change: Any) -> None:
    model = model_of("tied")
    forward = model.forward

    def changed(**arguments: Any) -> Any:
        output = forward(**arguments)
        output.logits = change(output.logits)
        return output

    model.forward = changed
    assert not has_plain_head(model)
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss
    assert model(input_ids=TOKENS_BL).logits.shape[:2] == TOKENS_BL.shape


@pytest.mark.parametrize(("dtype", "error"), [(torch.bfloat16, 0.02), (torch.float16, 0.003)])
def test_products_have_the_precision_of_autocast(dtype: torch.dtype, error: float) -> None:
    model = model_of("untied")
    with OperationRecorder() as seen:
        ours = loss_and_gradients(causal_loss_in_pieces, model, TOKENS_BL, dtype, scale=1024)
    assert seen.product_dtypes == {dtype}
    assert seen.largest == 120 * 256
    assert max_relative_error(ours, loss_and_gradients(causal_loss, model, TOKENS_BL)) < error


def test_small_gradients_survive_fp16_by_the_scalers_factor() -> None:
    def of_one_in_many_batches(model: Any, tokens_BL: torch.Tensor) -> torch.Tensor:
        return causal_loss_in_pieces(model, tokens_BL) / 4096

    model = model_of("untied")
    wanted = loss_and_gradients(of_one_in_many_batches, model, TOKENS_BL)
    assert (
        max_relative_error(
            loss_and_gradients(of_one_in_many_batches, model, TOKENS_BL, torch.float16, scale=65536), wanted
        )
        < 0.003
    )
    assert max_relative_error(loss_and_gradients(of_one_in_many_batches, model, TOKENS_BL, torch.float16), wanted) > 0.1


@LONG
def test_loss_is_chosen_and_its_memory_counted_without_weights() -> None:
    with weightless():
        assert has_plain_head(model_of("capped"))
    with FakeTensorMode(allow_non_fake_inputs=True):
        model = model_of("capped")
        loss = loss_for(model, tokens=1000, memory_bytes=2**24)
        with OperationRecorder() as seen:
            gradients = loss_and_gradients(loss, model, torch.zeros(3, 101, dtype=torch.int64), torch.bfloat16)
    assert len(gradients) == 1 + len(list(model.parameters()))
    assert seen.largest == 300 * 256


@pytest.fixture
def mesh() -> Iterator[Any]:
    """A mesh of two ranks. The other rank is imitated, and holds the same shards as this one."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    yield init_device_mesh("cpu", (2,))
    dist.destroy_process_group()


@pytest.mark.parametrize("is_freed", [False, True], ids=["root kept", "root freed"])
@pytest.mark.parametrize("kind", ["tied", "untied"])
def test_a_sharded_model_gets_the_same_loss_and_gradients(mesh: Any, kind: str, is_freed: bool) -> None:
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    model = model_of(kind)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    fully_shard(model.model.layers[0], mesh=mesh, mp_policy=policy)
    fully_shard(model, mesh=mesh, mp_policy=policy, reshard_after_forward=is_freed)
    model.activation_checkpointing_enable()
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss_in_pieces
    ours, wanted = (
        {
            name: getattr(each, "_local_tensor", each)
            for name, each in loss_and_gradients(loss, model, TOKENS_BL, torch.bfloat16).items()
        }
        for loss in (causal_loss_in_pieces, causal_loss)
    )
    assert all(each.any() for each in wanted.values())
    assert max_relative_error(ours, wanted) < 0.02


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.parametrize(("kind", "backend"), [("capped", "aot_eager"), pytest.param("biased", "inductor", marks=LAB)])
def test_compiled_loss_gives_the_same_gradients_and_keeps_no_logits(kind: str, backend: str) -> None:
    model = model_of(kind)
    loss = loss_for(model, tokens=1000, memory_bytes=2**24)
    compiled = compile_loss(backend, loss, model)
    kept: list[torch.Size] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda each: kept.append(each.shape) or each, lambda each: each):
        ours = loss_and_gradients(compiled, model, TOKENS_BL)
    torch.testing.assert_close(ours, loss_and_gradients(causal_loss, model, TOKENS_BL), rtol=1e-4, atol=1e-6)
    assert max(shape.numel() for shape in kept) < 120 * 256
    with torch.compiler.set_stance("fail_on_recompile"):
        assert compiled(model, TOKENS_BL.flip(0)).isfinite()
