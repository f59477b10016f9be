"""Tells from the structure of a `tokenizer.json` which of llama.cpp's tokenizers splits text in the same way.

GGUF holds no rules for splitting, only the name of built-in ones. Other structures are refused. Two differences remain:

- llama.cpp does not compose characters (NFC). Typed text is composed already.
- Like SentencePiece itself, it puts a space before the text and after every special token. `Metaspace` may omit those.
"""

from dataclasses import dataclass
from typing import Any

from peers.tools.export.gguf_model import not_written

SPACE = "▁"
_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+"
_OTHERS = r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_DIGIT = r"\p{N}"
_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
_LLAMA3 = f"{_WORDS}|{_DIGIT}{{1,3}}|{_OTHERS}"
_NAMES: dict[tuple[tuple[str, ...], bool], str] = {
    ((_GPT2,), False): "gpt-2",
    ((_DIGIT, _GPT2), False): "smollm",
    ((f"{_WORDS}|{_DIGIT}|{_OTHERS}",), False): "qwen2",
    ((_LLAMA3,), True): "llama-bpe",
    ((_LLAMA3,), False): "smaug-bpe",
}
"""By the patterns that split the text in turn, and by whether a word of the vocabulary skips the merges."""
_PREPEND = {"type": "Prepend", "prepend": SPACE}
_REPLACE = {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}


@dataclass(frozen=True)
class ByteLevel:
    pre_tokenizer: str


@dataclass(frozen=True)
class SentencePiece:
    begins_with_space: bool


def splitting_of(described: dict[str, Any]) -> ByteLevel | SentencePiece:
    """llama.cpp's match for a tokenizer, as the library `tokenizers` describes it. Raises ModelError without one."""
    model = described["model"]
    if model["type"] != "BPE":
        raise not_written(f"{model['type']} tokenizers")
    if model["continuing_subword_prefix"] or model["end_of_word_suffix"]:
        raise not_written("tokenizers that mark parts of words")
    for token in described["added_tokens"]:
        if token["lstrip"] or token["rstrip"] or token["single_word"]:
            raise not_written(f"tokenizers whose token {token['content']} depends on the spaces around it")
    normalizers = [step for step in _steps(described["normalizer"]) if step["type"] != "NFC"]
    steps = _steps(described["pre_tokenizer"])
    found = None
    if steps and steps[-1]["type"] == "ByteLevel" and not normalizers:
        found = _byte_level(steps, model["ignore_merges"])
    elif model["byte_fallback"] and not model["ignore_merges"]:
        found = _sentence_piece([*normalizers, *steps])
    if found is None:
        named = ", ".join(step["type"] for step in (*normalizers, *steps)) or "not at all"
        raise not_written(f"the way in which this tokenizer splits text ({named})")
    return found


def _steps(part: dict[str, Any] | None) -> list[dict[str, Any]]:
    if part is None:
        return []
    if part["type"] != "Sequence":
        return [part]
    return [step for each in part.get("normalizers", part.get("pretokenizers", ())) for step in _steps(each)]


def _byte_level(steps: list[dict[str, Any]], ignores_merges: bool) -> ByteLevel | None:
    patterns: list[str] = []
    for step in steps:
        match step:
            case {"type": "Digits", "individual_digits": True}:
                patterns.append(_DIGIT)
            case {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated"}:
                patterns.append(pattern)
            case {"type": "ByteLevel", "add_prefix_space": False} if step is steps[-1]:
                patterns += [_GPT2] if step["use_regex"] else []
            case _:
                return None
    name = _NAMES.get((tuple(patterns), ignores_merges))
    return ByteLevel(name) if name else None


def _sentence_piece(steps: list[dict[str, Any]]) -> SentencePiece | None:
    match steps:
        case [{"type": "Metaspace", "split": False} as step] if step["replacement"] == SPACE:
            return SentencePiece(step["prepend_scheme"] != "never")
        case _:
            return SentencePiece(_PREPEND in steps) if steps in ([_PREPEND, _REPLACE], [_REPLACE]) else None
