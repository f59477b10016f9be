"""The loss in pieces is the loss, with its gradients; models that do more to their logits are known."""

import pytest
import torch
from torch import nn
from transformers import Gemma2Config, Gemma2ForCausalLM, GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

from peers.models.loss import causal_loss, causal_loss_in_pieces, has_plain_head, loss_for

SMALL = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 1, "num_attention_heads": 2}


def llama(*, is_tied: bool) -> LlamaForCausalLM:
    torch.manual_seed(1)
    return LlamaForCausalLM(LlamaConfig(vocab_size=600, tie_word_embeddings=is_tied, **SMALL))


def gpt2() -> GPT2LMHeadModel:
    torch.manual_seed(1)
    return GPT2LMHeadModel(
        GPT2Config(vocab_size=600, n_embd=32, n_layer=1, n_head=2, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
    )


def gradients(model: nn.Module, loss: torch.Tensor) -> dict[str, torch.Tensor]:
    model.zero_grad(set_to_none=True)
    loss.backward()
    return {name: each.grad.clone() for name, each in model.named_parameters() if each.grad is not None}


@pytest.mark.parametrize("model", [llama(is_tied=True), llama(is_tied=False), gpt2()], ids=["tied", "untied", "gpt2"])
def test_pieces_give_the_same_loss_and_gradients(model: nn.Module) -> None:
    tokens_BL = torch.randint(0, 600, (3, 41))
    whole, pieces = causal_loss(model, tokens_BL), causal_loss_in_pieces(model, tokens_BL)
    torch.testing.assert_close(pieces, whole)
    torch.testing.assert_close(gradients(model, pieces), gradients(model, whole), rtol=1e-4, atol=1e-6)


def test_it_is_chosen_by_what_the_logits_would_take() -> None:
    model = llama(is_tied=True)
    assert loss_for(model, tokens=1000, memory_bytes=2**30) is causal_loss
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss_in_pieces
    assert loss_for(nn.Linear(2, 2), tokens=1000, memory_bytes=1) is causal_loss
    assert model.training


def test_a_model_that_caps_its_logits_keeps_its_own_way() -> None:
    config = Gemma2Config(vocab_size=600, head_dim=16, num_key_value_heads=1, final_logit_softcapping=0.5, **SMALL)
    model = Gemma2ForCausalLM(config)
    with torch.no_grad():
        model.get_output_embeddings().weight.mul_(50)
    assert not has_plain_head(model)
    assert loss_for(model, tokens=1000, memory_bytes=2**24) is causal_loss
