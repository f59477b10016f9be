"""Puts a folder's tokenizer into a GGUF file: tokens, merges, special tokens and chat templates.

GGUF holds no rules for splitting text, only the name of built-in ones. The structure of `tokenizer.json` tells which of
them splits in the same way, and other structures are refused. Two differences remain:

- llama.cpp does not compose characters (NFC). Typed text is composed already.
- Like SentencePiece itself, it puts a space before the text and after every special token. `Metaspace` may omit those.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gguf import GGUFWriter, TokenType
from transformers import TokenizersBackend
from transformers.convert_slow_tokenizer import bytes_to_unicode

from peers.data.chat import ChatTemplate
from peers.data.chat.source import read_source
from peers.data.tokenizer import TOKENIZER_NAME
from peers.data.tokens import read_tokenizer
from peers.tools.export.gguf_model import unsupported
from swarm.errors import ModelError

SPACE = "▁"
_BYTE_TOKENS = frozenset(f"<0x{value:02X}>" for value in range(256))
_SPARE = "[unused row {}]"
_IDLE_MERGE = f"{SPACE} {SPACE}"
"""llama.cpp demands merges. This one never applies, since no byte is spelled so."""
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


def add_vocabulary(writer: GGUFWriter, folder: Path, size: int, stops: Sequence[int]) -> None:
    """Adds the folder's tokenizer, or one of bytes if it has none.

    Args:
        size: rows of the model's embedding.
        stops: the tokens that end a generation.

    Raises:
        ModelError: the tokenizer cannot be read, or llama.cpp would make other tokens.
    """
    if not (folder / TOKENIZER_NAME).is_file():
        _add_bytes(writer, size, stops)
        return
    # Peers train by this file. `AutoTokenizer` may replace its rules with those of a class.
    words = read_tokenizer(folder)
    described = json.loads(words.tokenizer.to_str())
    splitting, merges = splitting_of(described), described["model"]["merges"]
    tokenizer: Any = TokenizersBackend.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    tokens = _tokens(described, size)
    match splitting:
        case ByteLevel(pre_tokenizer):
            _add_merges(writer, pre_tokenizer, merges)
        case SentencePiece(begins_with_space):
            tokens |= dict.fromkeys(_BYTE_TOKENS & tokens.keys(), TokenType.BYTE)
            writer.add_tokenizer_model("llama")
            writer.add_token_scores(_scores(tokens, merges))
            writer.add_add_space_prefix(begins_with_space)
    writer.add_token_list(list(tokens))
    writer.add_token_types(list(tokens.values()))
    _add_special_tokens(writer, tokenizer, _chat_prompt(folder), size, stops)
    source = read_source(folder)
    if templates := tokenizer.chat_template or source.template:
        by_name: dict[str, str] = {"default": templates} if isinstance(templates, str) else templates
        # llama.cpp gives a template only bos_token and eos_token, and a BOS even if the model has none.
        named = {key: text for key, text in source.named_tokens.items() if key not in ("bos_token", "eos_token")}
        has_bos = words.bos is not None or "bos_token" in source.named_tokens
        for key, text in (named if has_bos else named | {"bos_token": ""}).items():
            setting = f"{{% set {key} = {json.dumps(text, ensure_ascii=False)} %}}{{{{ '' }}}}"  # no newline is trimmed
            by_name = {name: setting * (key in template) + template for name, template in by_name.items()}
        writer.add_chat_template([{"name": name, "template": text} for name, text in sorted(by_name.items())])


def _chat_prompt(folder: Path) -> list[int]:
    """The tokens of some prompt; none unless the model has a chat template that ends its answers."""
    try:
        template = ChatTemplate(folder)
        return [] if template.end_of_turn() is None else template.prompt([{"role": "user", "content": "a"}])
    except ModelError:
        return []


def _add_bytes(writer: GGUFWriter, size: int, stops: Sequence[int]) -> None:
    spelled = bytes_to_unicode()
    if size < len(spelled):
        raise unsupported(f"a model of {size:,} tokens without a {TOKENIZER_NAME}")
    _add_merges(writer, "gpt-2", [])
    writer.add_token_list([spelled.get(row) or _SPARE.format(row) for row in range(size)])
    writer.add_token_types([TokenType.NORMAL if row in spelled else TokenType.UNUSED for row in range(size)])
    writer.add_add_bos_token(False)
    writer.add_bos_token_id(ord("\n"))  # for an empty prompt: documents follow a line end
    _add_stops(writer, [token for token in stops if 0 <= token < size] or [0])


def _tokens(described: dict[str, Any], size: int) -> dict[str, TokenType]:
    """Text and type of one token for each row of the embedding, which often has rows to spare."""
    found = {number: (text, TokenType.NORMAL) for text, number in described["model"]["vocab"].items()}
    for added in described["added_tokens"]:
        found[added["id"]] = added["content"], TokenType.CONTROL if added["special"] else TokenType.USER_DEFINED
    tokens = dict(found.get(number, (_SPARE.format(number), TokenType.UNUSED)) for number in range(size))
    if max(found, default=0) >= size or len(tokens) != size:
        raise unsupported(f"a tokenizer that does not fit the model's {size:,} tokens")
    return tokens


def _add_merges(writer: GGUFWriter, pre_tokenizer: str, merges: Sequence[Sequence[str]]) -> None:
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre_tokenizer)
    writer.add_token_merges([" ".join(pair) for pair in merges] or [_IDLE_MERGE])


def _scores(tokens: Mapping[str, TokenType], merges: Sequence[Sequence[str]]) -> list[float]:
    """SentencePiece joins any two neighbours that make a token, highest score first. So the merges must allow all."""
    pieces = {text for text, kind in tokens.items() if kind is TokenType.NORMAL}
    halves = ((text[:cut], text[cut:]) for text in pieces for cut in range(1, len(text)))
    allowed = {tuple(pair) for pair in merges}
    if _BYTE_TOKENS - tokens.keys() or any(pieces.issuperset(pair) and pair not in allowed for pair in halves):
        raise unsupported("a BPE with byte fallback that SentencePiece has not made")
    ranks = {text: rank for rank, text in enumerate(dict.fromkeys(map("".join, merges)))}
    return [-float(ranks.get(text, len(ranks))) for text in tokens]


def _add_special_tokens(writer: GGUFWriter, tokenizer: Any, chat: list[int], size: int, stops: Sequence[int]) -> None:
    def known(*tokens: int | None) -> list[int]:
        return [token for token in dict.fromkeys(tokens) if token is not None and 0 <= token < size]

    encoded = tokenizer.backend_tokenizer.encode("a")
    own = [place for place, is_added in enumerate(encoded.special_tokens_mask) if not is_added] or [0]
    before, after = encoded.ids[: own[0]], encoded.ids[own[-1] + 1 :]
    ends = known(*after, tokenizer.eos_token_id, *stops)
    if len(before) > 1 or len(after) > 1:
        raise unsupported("tokenizers that put several tokens before or after a text")
    if not ends:
        raise unsupported("a model without a token that ends a text")
    # llama.cpp adds these to chat prompts too, but training has only what the template writes.
    writer.add_add_bos_token(bool(before) and chat[:1] in ([], before))
    writer.add_add_eos_token(bool(after) and not chat)
    writer.add_bos_token_id(known(*before, tokenizer.bos_token_id, *ends)[0])
    _add_stops(writer, ends)
    for token in known(tokenizer.unk_token_id):
        writer.add_unk_token_id(token)
    for token in known(tokenizer.pad_token_id):
        writer.add_pad_token_id(token)


def _add_stops(writer: GGUFWriter, stops: Sequence[int]) -> None:
    """GGUF has places for three. llama.cpp also stops at the usual ones, which it knows by their text."""
    places = writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id
    for add, token in zip(places, stops, strict=False):
        add(token)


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
        raise unsupported(f"{model['type']} tokenizers")
    if model["continuing_subword_prefix"] or model["end_of_word_suffix"]:
        raise unsupported("tokenizers that mark parts of words")
    for token in described["added_tokens"]:
        if token["lstrip"] or token["rstrip"] or token["single_word"]:
            raise unsupported(f"tokenizers whose token {token['content']} depends on the spaces around it")
    normalizers = [step for step in _steps(described["normalizer"]) if step["type"] != "NFC"]
    steps = _steps(described["pre_tokenizer"])
    found = None
    if steps and steps[-1]["type"] == "ByteLevel" and not normalizers:
        found = _byte_level(steps, model["ignore_merges"])
    elif model["byte_fallback"] and not model["ignore_merges"]:
        found = _sentence_piece([*normalizers, *steps])
    if found is None:
        named = ", ".join(step["type"] for step in (*normalizers, *steps)) or "not at all"
        raise unsupported(f"the way in which this tokenizer splits text ({named})")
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
