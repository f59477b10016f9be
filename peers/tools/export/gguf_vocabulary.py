"""Adds a model's tokenizer to a GGUF file, the format of llama.cpp: tokens, merges, special tokens and chat templates.

llama.cpp has two kinds of byte-pair encoding (BPE): a byte-level one, which it calls "gpt2", and SentencePiece's, which
it calls "llama". `gguf_splitting.py` finds out which of them a tokenizer is. A `spec` is the content of its
`tokenizer.json`. BOS and EOS are the tokens that begin and end a text.
"""

import json
from collections.abc import Mapping, Sequence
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
from peers.tools.export.gguf_splitting import SPACE, ByteLevel, SentencePiece, splitting_of
from swarm.errors import ModelError

_BYTE_TOKENS = frozenset(f"<0x{value:02X}>" for value in range(256))
_UNUSED_TOKEN = "[unused row {}]"
_DUMMY_MERGE = f"{SPACE} {SPACE}"
"""llama.cpp demands at least one merge. This one never applies, since no byte is spelled like that."""


def add_vocabulary(writer: GGUFWriter, folder: Path, size: int, stops: Sequence[int]) -> None:
    """Add the folder's tokenizer, or a tokenizer of bytes if the folder has none.

    Args:
        size: the number of rows in the model's embedding.
        stops: the tokens that end a generation.

    Raises:
        ModelError: the tokenizer cannot be read, or llama.cpp would make other tokens.
    """
    if not (folder / TOKENIZER_NAME).is_file():
        _add_byte_vocabulary(writer, size, stops)
        return
    # Read the file itself, as peers do for training. `AutoTokenizer` may replace its rules with those of a class.
    training_tokenizer = read_tokenizer(folder)
    spec = json.loads(training_tokenizer.tokenizer.to_str())
    splitting = splitting_of(spec)
    merges = spec["model"]["merges"]
    tokenizer: Any = TokenizersBackend.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    tokens = _token_types(spec, size)

    match splitting:
        case ByteLevel(pre_tokenizer):
            _add_merges(writer, pre_tokenizer, merges)
        case SentencePiece(begins_with_space):
            tokens |= dict.fromkeys(_BYTE_TOKENS & tokens.keys(), TokenType.BYTE)
            writer.add_tokenizer_model("llama")
            writer.add_token_scores(_merge_scores(tokens, merges))
            writer.add_add_space_prefix(begins_with_space)
    writer.add_token_list(list(tokens))
    writer.add_token_types(list(tokens.values()))
    _add_special_tokens(writer, tokenizer, _example_chat_prompt(folder), size, stops)
    _add_chat_templates(writer, folder, tokenizer, adds_bos=training_tokenizer.bos is not None)


def _add_chat_templates(writer: GGUFWriter, folder: Path, tokenizer: Any, *, adds_bos: bool) -> None:
    """Add the chat templates, each preceded by definitions of the special tokens that it uses.

    llama.cpp gives a template only `bos_token` and `eos_token`, and gives it a BOS even if the model has none.
    """
    source = read_source(folder)
    templates = tokenizer.chat_template or source.template
    if not templates:
        return
    by_name: dict[str, str] = {"default": templates} if isinstance(templates, str) else dict(templates)

    variables = {key: text for key, text in source.named_tokens.items() if key not in ("bos_token", "eos_token")}
    if not adds_bos and "bos_token" not in source.named_tokens:
        variables["bos_token"] = ""
    for key, text in variables.items():
        # The empty expression keeps Jinja from trimming a newline at the start of the template.
        definition = f"{{% set {key} = {json.dumps(text, ensure_ascii=False)} %}}{{{{ '' }}}}"
        for name, template in by_name.items():
            if key in template:
                by_name[name] = definition + template
    writer.add_chat_template([{"name": name, "template": text} for name, text in sorted(by_name.items())])


def _example_chat_prompt(folder: Path) -> list[int]:
    """Return the tokens of an arbitrary chat prompt, or none unless the model has a template that ends its answers."""
    try:
        template = ChatTemplate(folder)
        if template.end_of_turn() is None:
            return []
        return template.prompt([{"role": "user", "content": "a"}])
    except ModelError:
        return []


def _add_byte_vocabulary(writer: GGUFWriter, size: int, stops: Sequence[int]) -> None:
    spellings = bytes_to_unicode()
    if size < len(spellings):
        raise unsupported(f"a model of {size:,} tokens without a {TOKENIZER_NAME}")
    _add_merges(writer, "gpt-2", [])
    writer.add_token_list([spellings.get(row, _UNUSED_TOKEN.format(row)) for row in range(size)])
    writer.add_token_types([TokenType.NORMAL if row in spellings else TokenType.UNUSED for row in range(size)])
    writer.add_add_bos_token(False)
    writer.add_bos_token_id(ord("\n"))  # for an empty prompt, since documents follow a line end
    valid_stops = [token for token in stops if 0 <= token < size]
    _add_stops(writer, valid_stops or [0])


def _token_types(spec: dict[str, Any], size: int) -> dict[str, TokenType]:
    """Map the text of each embedding row's token to its type, in order. Spare rows get placeholder tokens."""
    by_id = {token_id: (text, TokenType.NORMAL) for text, token_id in spec["model"]["vocab"].items()}
    for added in spec["added_tokens"]:
        token_type = TokenType.CONTROL if added["special"] else TokenType.USER_DEFINED
        by_id[added["id"]] = (added["content"], token_type)

    tokens: dict[str, TokenType] = {}
    for row in range(size):
        text, token_type = by_id.get(row, (_UNUSED_TOKEN.format(row), TokenType.UNUSED))
        tokens[text] = token_type
    if max(by_id, default=0) >= size or len(tokens) != size:
        raise unsupported(f"a tokenizer that does not fit the model's {size:,} tokens")
    return tokens


def _add_merges(writer: GGUFWriter, pre_tokenizer: str, merges: Sequence[Sequence[str]]) -> None:
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre_tokenizer)
    writer.add_token_merges([" ".join(pair) for pair in merges] or [_DUMMY_MERGE])


def _merge_scores(tokens: Mapping[str, TokenType], merges: Sequence[Sequence[str]]) -> list[float]:
    """Convert the order of merges to a score for each token.

    SentencePiece has no list of merges. It joins any two neighbours that make a token, highest score first. That gives
    the same tokens only if the list has every such pair.
    """
    pieces = {text for text, token_type in tokens.items() if token_type is TokenType.NORMAL}
    listed_pairs = {tuple(pair) for pair in merges}
    splits = ((text[:cut], text[cut:]) for text in pieces for cut in range(1, len(text)))
    has_unlisted_pair = any(pieces.issuperset(pair) and pair not in listed_pairs for pair in splits)
    if has_unlisted_pair or not tokens.keys() >= _BYTE_TOKENS:
        raise unsupported("a BPE with byte fallback that SentencePiece has not made")

    ranks: dict[str, int] = {}
    for pair in merges:
        ranks.setdefault("".join(pair), len(ranks))
    return [-float(ranks.get(text, len(ranks))) for text in tokens]


def _add_special_tokens(
    writer: GGUFWriter, tokenizer: Any, chat_prompt: list[int], size: int, stops: Sequence[int]
) -> None:
    """Add the ids of BOS, the stop tokens and others, and say whether llama.cpp must put BOS and EOS around a text."""

    def in_vocabulary(*tokens: int | None) -> list[int]:
        """Return those of the tokens that exist, in order and each once."""
        return [token for token in dict.fromkeys(tokens) if token is not None and 0 <= token < size]

    # Encode a text to see which tokens the tokenizer puts around it.
    encoded = tokenizer.backend_tokenizer.encode("a")
    text_positions = [index for index, is_added in enumerate(encoded.special_tokens_mask) if not is_added] or [0]
    prefix = encoded.ids[: text_positions[0]]
    suffix = encoded.ids[text_positions[-1] + 1 :]
    end_tokens = in_vocabulary(*suffix, tokenizer.eos_token_id, *stops)
    if len(prefix) > 1 or len(suffix) > 1:
        raise unsupported("tokenizers that put several tokens before or after a text")
    if not end_tokens:
        raise unsupported("a model without a token that ends a text")

    # llama.cpp adds these tokens to chat prompts too, whereas training saw only what the template writes.
    template_agrees = not chat_prompt or chat_prompt[:1] == prefix
    writer.add_add_bos_token(bool(prefix) and template_agrees)
    writer.add_add_eos_token(bool(suffix) and not chat_prompt)
    writer.add_bos_token_id(in_vocabulary(*prefix, tokenizer.bos_token_id, *end_tokens)[0])
    _add_stops(writer, end_tokens)
    if in_vocabulary(tokenizer.unk_token_id):
        writer.add_unk_token_id(tokenizer.unk_token_id)
    if in_vocabulary(tokenizer.pad_token_id):
        writer.add_pad_token_id(tokenizer.pad_token_id)


def _add_stops(writer: GGUFWriter, stops: Sequence[int]) -> None:
    """Add the first three stop tokens, which is all that GGUF takes. llama.cpp also knows the usual ones by text."""
    adders = (writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id)
    for add, token in zip(adders, stops, strict=False):
        add(token)
