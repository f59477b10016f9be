"""UTF-8 bytes as a tokenizer, with a chat template.

Nothing is merged, so ids equal those of the built-in trainer. Five byte values that occur in no UTF-8 text are special
tokens: padding, the end of an answer, and the three roles in a conversation. So the model's vocabulary stays the same.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tokenizers import Tokenizer

PAD, END = "<|pad|>", "<|end|>"
SPECIAL = {251: "<|system|>", 252: "<|assistant|>", 253: "<|user|>", 254: PAD, 255: END}
"""All values are above 0xF4: no UTF-8 text holds such a byte."""

CHAT_TEMPLATE = (
    "{% for message in messages %}{{ '<|' + message['role'] + '|>' + message['content'] + '<|end|>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)


def byte_tokenizer() -> "Tokenizer":
    from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

    tokenizer = Tokenizer(models.BPE(vocab=byte_vocabulary(), merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(text, special=True, normalized=False) for text in SPECIAL.values()])
    return tokenizer


def byte_vocabulary() -> dict[str, int]:
    """Each byte's value, under the printable character that byte-level tokenizers write for it.

    Printable Latin-1 characters stand for themselves. The other bytes take the characters from U+0100 on, in order.
    """
    printable = {*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)}
    others = iter(range(0x100, 0x200))
    return {SPECIAL.get(byte, chr(byte if byte in printable else next(others))): byte for byte in range(256)}
