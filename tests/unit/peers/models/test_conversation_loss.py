"""Packed conversations give the loss and gradients of `transformers` on each one alone, with labels of -100."""

import json
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional

from peers.data.masks import mask_prompts, sequence_of
from peers.machine.accelerator import Device
from peers.models.loss import causal_loss, causal_loss_in_pieces, routed_loss, routed_loss_in_pieces
from peers.models.model import build
from peers.models.packing import after_bos, within_documents
from peers.training.accumulation import Accumulator
from tests.long import LONG
from tests.unit.peers.models.operations import compile_loss, loss_and_gradients

BOS = 1
END = 2
LENGTH = 15
SMALL = {"model_type": "llama", "vocab_size": 256, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1}
SMALL |= {"num_attention_heads": 2, "num_key_value_heads": 1, "initializer_range": 0.3}
CPU = Device("cpu", "a small machine", 2**30, ("fp32",))
# Answers are negative. The token that ends a document of plain text ends every turn.
ROWS = [
    [[5, 6, END, -7, -END], [8, END, -9, -10, -END, 11, END, -12, -END]],
    [[13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, END, -27]],
    [[28, END, -29, -30, -31, -32, -END], [33, -END], [34, END, -35, -END]],
]
TEXT = [BOS, 5, 6, 7, 8, END], [BOS, *range(20, 28), END]


def sequences(rows: list[list[list[int]]]) -> Tensor:
    packed = [sequence_of([mask_prompts(np.abs(each), np.less(each, 0)) for each in row], LENGTH) for row in rows]
    return torch.from_numpy(np.stack(packed))


def model_of(**changes: Any) -> Any:
    return build(json.dumps(SMALL | changes), seed=1)


def alone(model: Any, conversations: list[list[int]]) -> dict[str, Tensor]:
    """Loss and gradients by `transformers`: a row for each conversation, padded at its end."""
    signed_BL = torch.tensor([each + [0] * (LENGTH + 1 - len(each)) for each in conversations])
    labels_BL = torch.where(signed_BL < 0, -signed_BL, -100)
    return loss_and_gradients(
        lambda model, ids_BL: model(input_ids=ids_BL, labels=labels_BL).loss, model, signed_BL.abs()
    )


def whole(model: Any, loss: Any) -> Any:
    return after_bos(within_documents(model, loss, END, BOS), BOS)


@pytest.mark.parametrize("micro_batch", [1, 2, 5])
@pytest.mark.parametrize("loss", [causal_loss, causal_loss_in_pieces])
def test_loss_and_gradients_are_those_of_the_single_conversations(loss: Any, micro_batch: int) -> None:
    model = model_of()
    # A sequence of plain text, in which BOS follows the boundary, and one without any target.
    text_L = torch.tensor([[39, *TEXT[0][1:], *TEXT[1]]])
    tokens_BL = torch.cat([sequences([*ROWS, [[5, 6]]]), text_L])
    documents = [[BOS, *(-each for each in TEXT[0][1:]), -BOS], [BOS, *(-each for each in TEXT[1][1:])]]
    wanted = alone(model, [each for row in ROWS for each in row] + documents)
    nats = Accumulator(model, whole(model, loss), CPU, micro_batch, lambda *_: None).backward(tokens_BL)
    ours = {"loss": nats} | {name: each.grad for name, each in model.named_parameters()}
    torch.testing.assert_close(ours, wanted, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("loss", [causal_loss, causal_loss_in_pieces])
def test_a_batch_without_targets_has_no_loss_and_no_gradient(loss: Any) -> None:
    model = model_of()
    assert Accumulator(model, whole(model, loss), CPU, 1, lambda *_: None).backward(sequences([[[5, 6]], []])) == 0
    assert all(each.grad.eq(0).all() for each in model.parameters())


@pytest.mark.parametrize("loss", [routed_loss, routed_loss_in_pieces])
def test_a_routers_term_is_added_to_the_mean_over_targets(loss: Any) -> None:
    model = model_of(model_type="mixtral", num_local_experts=4, output_router_logits=True, router_aux_loss_coef=0.5)
    tokens_BL = sequences(ROWS[1:2])
    ids_BL = torch.tensor(ROWS[1]).abs()
    output = model(input_ids=ids_BL[:, :-1])
    wanted = functional.cross_entropy(output.logits[:, -1], ids_BL[:, -1]) + 0.5 * output.aux_loss
    torch.testing.assert_close(whole(model, loss)(model, tokens_BL), wanted)


def test_plain_text_loss_is_bit_identical_to_a_mean_weighted_by_sequences() -> None:
    model = model_of()
    tokens_BL = torch.randint(40, (7, 14), generator=torch.Generator().manual_seed(0))
    for piece_bL in tokens_BL.split(3):
        logits_TV = model(input_ids=piece_bL[:, :-1], use_cache=False).logits.flatten(0, 1)
        (functional.cross_entropy(logits_TV, piece_bL[:, 1:].flatten()) * (len(piece_bL) / 7)).backward()
    wanted = [each.grad for each in model.parameters()]
    Accumulator(model, causal_loss, CPU, 3, lambda *_: None).backward(tokens_BL)
    assert all(torch.equal(each.grad, right) for each, right in zip(model.parameters(), wanted, strict=True))


@LONG
def test_a_loss_compiled_on_plain_text_takes_conversations_without_compiling_again() -> None:
    model = model_of()
    loss = after_bos(causal_loss_in_pieces, BOS)
    wanted = loss_and_gradients(loss, model, sequences(ROWS))
    compiled = compile_loss("aot_eager", loss, model)
    loss_and_gradients(compiled, model, torch.full((len(ROWS), LENGTH + 1), 5))
    with torch.compiler.set_stance("fail_on_recompile"):
        torch.testing.assert_close(loss_and_gradients(compiled, model, sequences(ROWS)), wanted)
