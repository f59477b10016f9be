"""Tiny tokenizers with a chat template."""

import json
from collections.abc import Sequence
from pathlib import Path

CHATML = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
_TEXT = "system user assistant: what is the answer to the question?\n\nthe answer is here.\n\n"


def write_chat_tokenizer(
    folder: Path, template: str = CHATML, special: Sequence[str] = (), added: Sequence[str] = (), *, bos: bool = False
) -> Path:
    """Writes a byte-level tokenizer of about 300 tokens. With `bos`, it puts <s> before every text."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    named = list(dict.fromkeys(["<|endoftext|>", "<s>", "<|im_start|>", "<|im_end|>", *special]))
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=320, special_tokens=named, initial_alphabet=alphabet, show_progress=False)
    tokenizer.train_from_iterator([_TEXT], trainer)
    tokenizer.add_tokens(list(added))
    if bos:
        tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": named[0], "bos_token": "<s>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return add_chat_template(folder, template) if template else folder


def add_chat_template(folder: Path, template: str = "") -> Path:
    """Gives a checkpoint a chat template. The usual one ends each turn with the tokenizer's `eos_token`."""
    usual = CHATML.replace("'<|im_start|>' + ", "").replace("<|im_start|>", "")
    (folder / "chat_template.jinja").write_text(template or usual.replace("'<|im_end|>\\n'", "eos_token + '\\n'"))
    return folder
