"""Writes tiny tokenizers with a chat template, which is the Jinja text that turns a conversation into a prompt."""

import json
from collections.abc import Sequence
from pathlib import Path

CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
"""The widespread template that puts each turn between <|im_start|> and <|im_end|>."""
_EOS_TEMPLATE = (
    "{% for m in messages %}{{ m.role + '\\n' + m.content + eos_token + '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant\\n' }}{% endif %}"
)
"""A template that needs no special token but the tokenizer's own `eos_token`, with which it ends each turn."""
_SPECIAL_TOKENS = ("<|endoftext|>", "<s>", "<|im_start|>", "<|im_end|>")
_TRAINING_TEXT = "system user assistant: what is the answer to the question?\n\nthe answer is here.\n\n"


def write_chat_tokenizer(
    folder: Path, template: str = CHATML, special: Sequence[str] = (), added: Sequence[str] = (), *, bos: bool = False
) -> Path:
    """Write a byte-level tokenizer of about 300 tokens, in which 0 is EOS and 1 is BOS, and return its folder.

    Args:
        template: The chat template, or "" for none.
        special: Further special tokens.
        added: Further tokens that are not marked as special.
        bos: Whether the tokenizer puts BOS before every text.
    """
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=320,
        special_tokens=list(dict.fromkeys([*_SPECIAL_TOKENS, *special])),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([_TRAINING_TEXT], trainer)
    tokenizer.add_tokens(list(added))
    if bos:
        tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])

    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>", "bos_token": "<s>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    if template:
        add_chat_template(folder, template)
    return folder


def add_chat_template(folder: Path, template: str = "") -> Path:
    """Give a checkpoint a chat template, by default one that suits any tokenizer, and return its folder."""
    (folder / "chat_template.jinja").write_text(template or _EOS_TEMPLATE)
    return folder
