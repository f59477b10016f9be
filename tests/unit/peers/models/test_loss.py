"""Computing the loss in pieces gives the plain loss and gradients: in every precision, sharded and compiled.

A batch's logits, one for each token and each entry of the vocabulary, can outweigh the model. Where memory is short,
`loss_for` therefore chooses a loss that computes them for one *piece* of the vocabulary at a time. That works only if
the model has a *plain head*: a linear layer whose output is at most scaled or capped.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode

from peers.models.head import has_plain_head
from peers.models.loss import causal_loss, causal_loss_in_pieces, loss_for
from peers.models.model import build
from peers.models.weights import weightless
from tests.long import LAB, LONG
from tests.unit.peers.models.operations import (
    OperationRecorder,
    compile_loss,
    loss_and_gradients,
    max_relative_error,
    record_saved_tensors,
)

VOCABULARY = 600
PIECE = 256
SMALL_CONFIG = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
}
HEADS: dict[str, dict[str, Any]] = {
    "tied": {"model_type": "llama", "tie_word_embeddings": True},
    "untied": {"model_type": "llama"},
    "biased": {"model_type": "phi"},
    "capped": {"model_type": "gemma3_text", "final_logit_softcapping": 0.5},
    "scaled": {"model_type": "granite", "logits_scaling": 6.0},
}
"""A config for each kind of plain head."""
TOKENS_BL = torch.randint(VOCABULARY, (3, 41), generator=torch.Generator().manual_seed(0))
TARGETS = 3 * 40
"""The first token of each sequence is not predicted."""


def build_model(head: str) -> Any:
    return build(json.dumps(SMALL_CONFIG | HEADS[head]), seed=1)


def loss_for_small_memory(model: Any) -> Any:
    """Return the loss that the trainer chooses if the logits would take too much of its memory."""
    return loss_for(model, tokens=1000, memory_bytes=2**24)


@pytest.fixture(autouse=True)
def three_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.models.loss.VOCABULARY_PIECE", PIECE)


@pytest.mark.parametrize("head", HEADS)
def test_pieces_give_the_same_loss_and_gradients(head: str) -> None:
    model = build_model(head)
    expected = loss_and_gradients(causal_loss, model, TOKENS_BL)
    assert loss_for_small_memory(model) is causal_loss_in_pieces

    actual = loss_and_gradients(causal_loss_in_pieces, model, TOKENS_BL)

    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-6)
    with torch.no_grad():
        torch.testing.assert_close(causal_loss_in_pieces(model, TOKENS_BL), expected["loss"])
        assert torch.equal(causal_loss(model, TOKENS_BL), expected["loss"]), "the model still gives its logits"


def test_loss_in_pieces_is_chosen_by_the_size_of_the_logits() -> None:
    model = build_model("tied")

    assert loss_for(model, tokens=1000, memory_bytes=2**30) is causal_loss
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss_in_pieces
    assert model.training, "examining the head has not left the model in evaluation mode"


def test_model_without_a_head_keeps_the_plain_loss() -> None:
    assert loss_for(nn.Linear(2, 2), tokens=1000, memory_bytes=1) is causal_loss


@pytest.mark.parametrize(
    "postprocess",
    [torch.relu, lambda logits: logits[..., :-8], lambda logits: logits + 1],
    ids=["clipped", "cut", "shifted"],
)
def test_model_that_postprocesses_its_logits_keeps_the_plain_loss(postprocess: Any) -> None:
    model = build_model("tied")
    plain_forward = model.forward

    def forward(**arguments: Any) -> Any:
        output = plain_forward(**arguments)
        output.logits = postprocess(output.logits)
        return output

    model.forward = forward

    assert not has_plain_head(model)
    assert loss_for_small_memory(model) is causal_loss
    assert model(input_ids=TOKENS_BL).logits.shape[:2] == TOKENS_BL.shape


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.bfloat16, 0.02), (torch.float16, 0.003)])
def test_products_have_the_precision_of_autocast(dtype: torch.dtype, tolerance: float) -> None:
    model = build_model("untied")

    with OperationRecorder() as recorder:
        actual = loss_and_gradients(causal_loss_in_pieces, model, TOKENS_BL, dtype, scale=1024)

    assert recorder.product_dtypes == {dtype}
    assert recorder.largest_result_elements == TARGETS * PIECE
    assert max_relative_error(actual, loss_and_gradients(causal_loss, model, TOKENS_BL)) < tolerance


def test_small_gradients_survive_fp16_by_the_scalers_factor() -> None:
    def micro_batch_loss(model: Any, tokens_BL: Tensor) -> Tensor:
        """The share of one micro-batch among thousands, whose gradients are too small for fp16."""
        return causal_loss_in_pieces(model, tokens_BL) / 4096

    model = build_model("untied")
    expected = loss_and_gradients(micro_batch_loss, model, TOKENS_BL)

    scaled = loss_and_gradients(micro_batch_loss, model, TOKENS_BL, torch.float16, scale=65536)
    unscaled = loss_and_gradients(micro_batch_loss, model, TOKENS_BL, torch.float16)

    assert max_relative_error(scaled, expected) < 0.003
    assert max_relative_error(unscaled, expected) > 0.1


@LONG
def test_loss_is_chosen_and_its_memory_counted_without_weights() -> None:
    with weightless():
        assert has_plain_head(build_model("capped"))

    with FakeTensorMode(allow_non_fake_inputs=True):
        model = build_model("capped")
        loss = loss_for_small_memory(model)
        with OperationRecorder() as recorder:
            results = loss_and_gradients(loss, model, torch.zeros(3, 101, dtype=torch.int64), torch.bfloat16)

    assert results.keys() == {"loss", *dict(model.named_parameters())}
    assert recorder.largest_result_elements == 3 * 100 * PIECE


@pytest.fixture
def mesh() -> Iterator[Any]:
    """A mesh of two ranks. The other rank is imitated, and holds the same shards as this one."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    yield init_device_mesh("cpu", (2,))
    dist.destroy_process_group()


def local_shards(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: getattr(tensor, "_local_tensor", tensor) for name, tensor in tensors.items()}


@pytest.mark.parametrize("reshards_head", [False, True], ids=["head stays gathered", "head is freed after forward"])
@pytest.mark.parametrize("head", ["tied", "untied"])
def test_a_sharded_model_gets_the_same_loss_and_gradients(mesh: Any, head: str, reshards_head: bool) -> None:
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    model = build_model(head)
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    fully_shard(model.model.layers[0], mesh=mesh, mp_policy=policy)
    fully_shard(model, mesh=mesh, mp_policy=policy, reshard_after_forward=reshards_head)
    model.activation_checkpointing_enable()
    assert loss_for_small_memory(model) is causal_loss_in_pieces

    actual = local_shards(loss_and_gradients(causal_loss_in_pieces, model, TOKENS_BL, torch.bfloat16))
    expected = local_shards(loss_and_gradients(causal_loss, model, TOKENS_BL, torch.bfloat16))

    assert all(tensor.any() for tensor in expected.values())
    assert max_relative_error(actual, expected) < 0.02


@LONG
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor imports it
@pytest.mark.parametrize(("head", "backend"), [("capped", "aot_eager"), pytest.param("biased", "inductor", marks=LAB)])
def test_compiled_loss_gives_the_same_gradients_and_keeps_no_logits(head: str, backend: str) -> None:
    model = build_model(head)
    compiled = compile_loss(backend, loss_for_small_memory(model), model)

    with record_saved_tensors() as saved:
        actual = loss_and_gradients(compiled, model, TOKENS_BL)

    torch.testing.assert_close(actual, loss_and_gradients(causal_loss, model, TOKENS_BL), rtol=1e-4, atol=1e-6)
    assert max(tensor.numel() for tensor in saved) < TARGETS * PIECE
    with torch.compiler.set_stance("fail_on_recompile"):
        assert compiled(model, TOKENS_BL.flip(0)).isfinite()
