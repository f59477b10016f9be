"""Recognises which of llama.cpp's built-in rules splits text into words as a model's tokenizer does.

GGUF cannot describe such a rule, but only name one. So `splitting_of` matches the structure of `tokenizer.json` against
those of well-known tokenizers, and refuses any other. Two differences remain:

- llama.cpp does not compose characters (NFC). Typed text is composed already.
- Like SentencePiece itself, it puts a space before the text and after every special token. `Metaspace` may omit those.
"""

from dataclasses import dataclass
from typing import Any

from peers.tools.export.gguf_model import unsupported

SPACE = "▁"
"""SentencePiece's spelling of a space."""
# The regular expressions with which well-known tokenizers split text.
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+"
_OTHERS = r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_DIGIT = r"\p{N}"
_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
_LLAMA3 = f"{_WORDS}|{_DIGIT}{{1,3}}|{_OTHERS}"
_PRE_TOKENIZERS: dict[tuple[tuple[str, ...], bool], str] = {
    ((_GPT2,), False): "gpt-2",
    ((_DIGIT, _GPT2), False): "smollm",
    ((f"{_WORDS}|{_DIGIT}|{_OTHERS}",), False): "qwen2",
    ((_LLAMA3,), True): "llama-bpe",
    ((_LLAMA3,), False): "smaug-bpe",
}
"""llama.cpp's names for its splitting rules.

A key has the patterns that are applied in turn, and whether a word that is in the vocabulary skips the merges."""
_PREPEND_SPACE = {"type": "Prepend", "prepend": SPACE}
_REPLACE_SPACES = {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}


@dataclass(frozen=True)
class ByteLevel:
    """A byte-level BPE, like GPT-2's."""

    pre_tokenizer: str
    """llama.cpp's name for the rule that splits text into words."""


@dataclass(frozen=True)
class SentencePiece:
    """A BPE with byte fallback, like Llama 2's."""

    begins_with_space: bool


def splitting_of(spec: dict[str, Any]) -> ByteLevel | SentencePiece:
    """Return llama.cpp's equivalent of the tokenizer in a `tokenizer.json`. Raises ModelError if there is none."""
    model = spec["model"]
    if model["type"] != "BPE":
        raise unsupported(f"{model['type']} tokenizers")
    if model["continuing_subword_prefix"] or model["end_of_word_suffix"]:
        raise unsupported("tokenizers that mark parts of words")
    for token in spec["added_tokens"]:
        if token["lstrip"] or token["rstrip"] or token["single_word"]:
            raise unsupported(f"tokenizers whose token {token['content']} depends on the spaces around it")

    normalizers = [step for step in _flatten_steps(spec["normalizer"]) if step["type"] != "NFC"]
    steps = _flatten_steps(spec["pre_tokenizer"])
    splitting = None
    if steps and steps[-1]["type"] == "ByteLevel" and not normalizers:
        splitting = _match_byte_level(steps, model)
    elif model["byte_fallback"] and not model["ignore_merges"]:
        splitting = _match_sentence_piece([*normalizers, *steps])
    if splitting is None:
        step_names = ", ".join(step["type"] for step in (*normalizers, *steps)) or "not at all"
        raise unsupported(f"the way in which this tokenizer splits text ({step_names})")
    return splitting


def _flatten_steps(part: dict[str, Any] | None) -> list[dict[str, Any]]:
    """List the steps of a normalizer or pre-tokenizer, which may be nested in sequences."""
    if part is None:
        return []
    if part["type"] != "Sequence":
        return [part]
    children = part.get("normalizers", part.get("pretokenizers", ()))
    return [step for child in children for step in _flatten_steps(child)]


def _match_byte_level(steps: list[dict[str, Any]], model: dict[str, Any]) -> ByteLevel | None:
    patterns: list[str] = []
    for step in steps:
        match step:
            case {"type": "Digits", "individual_digits": True}:
                patterns.append(_DIGIT)
            case {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated"}:
                patterns.append(pattern)
            case {"type": "ByteLevel", "add_prefix_space": False} if step is steps[-1]:
                if step["use_regex"]:
                    patterns.append(_GPT2)
            case _:
                return None
    ignores_merges = model["ignore_merges"]
    if not model["merges"] and not ignores_merges:  # every byte is a token, wherever the text is split
        patterns = [_GPT2]
    name = _PRE_TOKENIZERS.get((tuple(patterns), ignores_merges))
    return ByteLevel(name) if name else None


def _match_sentence_piece(steps: list[dict[str, Any]]) -> SentencePiece | None:
    if steps == [_PREPEND_SPACE, _REPLACE_SPACES]:
        return SentencePiece(begins_with_space=True)
    if steps == [_REPLACE_SPACES]:
        return SentencePiece(begins_with_space=False)
    match steps:
        case [{"type": "Metaspace", "split": False} as step] if step["replacement"] == SPACE:
            return SentencePiece(begins_with_space=step["prepend_scheme"] != "never")
        case _:
            return None
