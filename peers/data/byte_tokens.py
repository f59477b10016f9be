"""Provides a tokenizer and a chat template for runs whose tokens are UTF-8 bytes.

Nothing is merged, so a token's id is its byte value, as in the built-in trainer. Five values that never occur in UTF-8
serve as special tokens: padding, the end of a turn, and the three roles. The vocabulary therefore stays at 256.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tokenizers import Tokenizer

PAD = "<|pad|>"
END = "<|end|>"
SPECIAL = {251: "<|system|>", 252: "<|assistant|>", 253: "<|user|>", 254: PAD, 255: END}
"""The special tokens by id. All ids are above 0xF4, the highest byte in UTF-8."""

CHAT_TEMPLATE = (
    "{% for message in messages %}{{ '<|' + message['role'] + '|>' + message['content'] + '<|end|>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)


def byte_tokenizer() -> "Tokenizer":
    """Return a tokenizer that encodes every byte as its own value."""
    from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

    tokenizer = Tokenizer(models.BPE(vocab=byte_vocabulary(), merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(text, special=True, normalized=False) for text in SPECIAL.values()])
    return tokenizer


def byte_vocabulary() -> dict[str, int]:
    """Return the vocabulary, which maps the character that byte-level tokenizers write for a byte to its value.

    Printable Latin-1 characters stand for themselves. The other bytes take the characters from U+0100 on, in order.
    """
    printable = {*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)}
    substitutes = iter(range(0x100, 0x200))
    vocabulary: dict[str, int] = {}
    for byte in range(256):
        code_point = byte if byte in printable else next(substitutes)
        vocabulary[SPECIAL.get(byte, chr(code_point))] = byte
    return vocabulary
