"""Conversations that are packed into one sequence give the loss and gradients that each would give alone.

Only the tokens of a conversation's answers are *targets*, which the model learns to predict. In this file, a
conversation is written as a list of token ids in which **the targets are negative**. The reference is transformers
itself, with one row for each conversation, and the label -100 for every token that is no target.
"""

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
"""This token ends every turn of a conversation, and also every document of plain text."""
LENGTH = 15
IGNORED_LABEL = -100
CONFIG = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "initializer_range": 0.3,
}
CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))

Conversation = list[int]
ONE_TARGET_AT_THE_END = [13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, END, -27]
WITHOUT_TARGETS = [5, 6]
SEQUENCES = [
    [[5, 6, END, -7, -END], [8, END, -9, -10, -END, 11, END, -12, -END]],
    [ONE_TARGET_AT_THE_END],
    [[28, END, -29, -30, -31, -32, -END], [33, -END], [34, END, -35, -END]],
]
"""The conversations in each of three sequences."""


def pack(sequences: list[list[Conversation]]) -> Tensor:
    """Return the batch that the trainer would get for these conversations."""
    rows = []
    for conversations in sequences:
        masked = [mask_prompts(np.abs(tokens), np.less(tokens, 0)) for tokens in conversations]
        rows.append(sequence_of(masked, LENGTH))
    return torch.from_numpy(np.stack(rows))


def build_model(**changes: Any) -> Any:
    return build(json.dumps(CONFIG | changes), seed=1)


def reference_loss_and_gradients(model: Any, conversations: list[Conversation]) -> dict[str, Tensor]:
    signed_BL = torch.tensor([tokens + [0] * (LENGTH + 1 - len(tokens)) for tokens in conversations])
    labels_BL = torch.where(signed_BL < 0, -signed_BL, IGNORED_LABEL)

    def transformers_loss(model: Any, ids_BL: Tensor) -> Tensor:
        return model(input_ids=ids_BL, labels=labels_BL).loss

    return loss_and_gradients(transformers_loss, model, signed_BL.abs())


def as_in_trainer(model: Any, loss: Any) -> Any:
    """Wrap a loss as the trainer does: attention stays within documents, and plain text begins with BOS."""
    return after_bos(within_documents(model, loss, END, BOS), BOS)


def accumulate_gradients(model: Any, loss: Any, tokens_BL: Tensor, micro_batch: int) -> Tensor:
    """Make the trainer's passes over a batch, `micro_batch` sequences at a time, and return the batch's loss."""
    return Accumulator(model, loss, CPU, micro_batch, on_change=lambda *_: None).backward(tokens_BL)


@pytest.mark.parametrize("micro_batch", [1, 2, 5])
@pytest.mark.parametrize("loss", [causal_loss, causal_loss_in_pieces])
def test_loss_and_gradients_are_those_of_the_single_conversations(loss: Any, micro_batch: int) -> None:
    model = build_model()
    # The batch also has a sequence of plain text, which begins in the middle of one document and holds a second one.
    plain_text = [39, 5, 6, 7, 8, END, BOS, 20, 21, 22, 23, 24, 25, 26, 27, END]
    tokens_BL = torch.cat([pack([*SEQUENCES, [WITHOUT_TARGETS]]), torch.tensor([plain_text])])
    # There, BOS replaces the first token, and all others are targets.
    documents = [[BOS, -5, -6, -7, -8, -END, -BOS], [BOS, -20, -21, -22, -23, -24, -25, -26, -27, -END]]
    expected = reference_loss_and_gradients(model, [*SEQUENCES[0], *SEQUENCES[1], *SEQUENCES[2], *documents])

    batch_loss = accumulate_gradients(model, as_in_trainer(model, loss), tokens_BL, micro_batch)

    actual = {"loss": batch_loss} | {name: parameter.grad for name, parameter in model.named_parameters()}
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("loss", [causal_loss, causal_loss_in_pieces])
def test_a_batch_without_targets_has_no_loss_and_no_gradient(loss: Any) -> None:
    model = build_model()
    tokens_BL = pack([[WITHOUT_TARGETS], []])

    batch_loss = accumulate_gradients(model, as_in_trainer(model, loss), tokens_BL, micro_batch=1)

    assert batch_loss == 0
    assert all(parameter.grad.eq(0).all() for parameter in model.parameters())


@pytest.mark.parametrize("loss", [routed_loss, routed_loss_in_pieces])
def test_a_routers_term_is_added_to_the_mean_over_targets(loss: Any) -> None:
    factor = 0.5
    model = build_model(
        model_type="mixtral", num_local_experts=4, output_router_logits=True, router_aux_loss_coef=factor
    )
    ids_BL = torch.tensor([ONE_TARGET_AT_THE_END]).abs()
    output = model(input_ids=ids_BL[:, :-1])
    expected = functional.cross_entropy(output.logits[:, -1], ids_BL[:, -1]) + factor * output.aux_loss

    actual = as_in_trainer(model, loss)(model, pack([[ONE_TARGET_AT_THE_END]]))

    torch.testing.assert_close(actual, expected)


def test_plain_text_loss_is_bit_identical_to_a_mean_weighted_by_sequences() -> None:
    model = build_model()
    tokens_BL = torch.randint(40, (7, 14), generator=torch.Generator().manual_seed(0))
    for micro_batch_bL in tokens_BL.split(3):
        logits_TV = model(input_ids=micro_batch_bL[:, :-1], use_cache=False).logits.flatten(0, 1)
        mean_loss = functional.cross_entropy(logits_TV, micro_batch_bL[:, 1:].flatten())
        (mean_loss * (len(micro_batch_bL) / len(tokens_BL))).backward()
    expected_gradients = [parameter.grad for parameter in model.parameters()]

    accumulate_gradients(model, causal_loss, tokens_BL, micro_batch=3)

    for parameter, expected in zip(model.parameters(), expected_gradients, strict=True):
        assert torch.equal(parameter.grad, expected)


@LONG
def test_a_loss_compiled_on_plain_text_takes_conversations_without_compiling_again() -> None:
    model = build_model()
    loss = after_bos(causal_loss_in_pieces, BOS)
    expected = loss_and_gradients(loss, model, pack(SEQUENCES))
    compiled = compile_loss("aot_eager", loss, model)
    plain_text_BL = torch.full((len(SEQUENCES), LENGTH + 1), 5)
    loss_and_gradients(compiled, model, plain_text_BL)

    with torch.compiler.set_stance("fail_on_recompile"):
        actual = loss_and_gradients(compiled, model, pack(SEQUENCES))

    torch.testing.assert_close(actual, expected)
