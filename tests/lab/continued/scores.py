"""Judges a model with plain transformers, and with nothing of Tapestry."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

TOKENS = 20_000
_LONGEST = 512
QUESTIONS = {
    "What is the capital of France?": "paris",
    "What is the capital of Japan?": "tokyo",
    "Who wrote Romeo and Juliet?": "shakespeare",
    "What is the largest planet in our solar system?": "jupiter",
    "What is the chemical symbol for gold?": "au",
}
"""Each with a word of the right answer."""


@torch.no_grad()
def evaluate_model(name: str, unseen: Mapping[str, Sequence[str]], tokens: int = TOKENS) -> dict[str, Any]:
    """Return the loss on this many tokens of each kind of document, and a chat model's answers to `QUESTIONS`."""
    logging.disable_progress_bar()
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(name)
    return {
        "loss": {kind: _loss(model, tokenizer, documents, tokens) for kind, documents in unseen.items()},
        "answers": {text: _answer(model, tokenizer, text) for text in QUESTIONS if tokenizer.chat_template},
    }


def _loss(model: Any, tokenizer: Any, documents: Sequence[str], tokens: int) -> float:
    nats = 0.0
    left = tokens
    for text in documents:
        ids = tokenizer(text, return_tensors="pt").input_ids[:, : min(left, _LONGEST) + 1]
        nats += model(input_ids=ids, labels=ids).loss.item() * (ids.shape[1] - 1)
        left -= ids.shape[1] - 1
        if not left:
            return nats / tokens
    raise AssertionError(f"the documents lack {left} tokens")


def _answer(model: Any, tokenizer: Any, question: str) -> str:
    chat = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    ids = model.generate(**prompt, max_new_tokens=32, do_sample=False)
    return tokenizer.decode(ids[0, prompt.input_ids.shape[1] :], skip_special_tokens=True)
