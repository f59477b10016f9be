"""Runs `tapestry corpus pack` in this process, reads its output, and writes small tokenizers of the usual families.

Packing tokenizes a folder of text into a *corpus*: files of tokens, called *shards*, and a manifest that lists them.
Every document ends with the *boundary* token.
"""

import json
import string
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from typer.testing import CliRunner, Result

from peers.cli.app import app
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import read_manifest
from peers.data.tokens import read_tokenizer

OPEN_LICENCE = ("--licence", "CC0-1.0")
"""The option with which the command labels a folder that has no policy."""
_ASCII_TOKENS = ["<unk>", "▁", *string.printable]


def write_tokenizer(family: str, parent: Path) -> Path:
    """Write a tokenizer whose boundary token is `</s>` into a new folder in `parent`, and return that folder.

    The families are:
        bytes: Encodes any text byte by byte, like GPT-2's.
        unmarked: The same, but its boundary token is not marked as special.
        lower: The same as "bytes", but it converts text to lower case.
        unigram: Normalises text and has its special tokens among its ordinary pieces, like T5's.
        llama: Puts a space and the token `<s>` before every text.
        ascii: Turns every character outside ASCII into `<unk>`.
        dropping: Silently drops every character outside ASCII.
    """
    tokenizer = _make_tokenizer(family)
    if family == "unmarked":
        tokenizer.add_tokens(["<s>", "</s>"])
    else:
        tokenizer.add_special_tokens(["<s>", "</s>"])
    if family == "llama":
        bos_id = len(_ASCII_TOKENS)
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", bos_id)])

    folder = parent / f"tokenizer-{family}"
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def _make_tokenizer(family: str) -> Tokenizer:
    ascii_ids = {token: number for number, token in enumerate(_ASCII_TOKENS)}
    match family:
        case "bytes" | "unmarked" | "lower":
            tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġw", "Ġwo"]
            ids = {token: number for number, token in enumerate(tokens)}
            tokenizer = Tokenizer(models.BPE(ids, merges=[("Ġ", "w"), ("Ġw", "o")]))
            tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
            tokenizer.decoder = decoders.ByteLevel()
            if family == "lower":
                tokenizer.normalizer = normalizers.Lowercase()
        case "unigram":
            scores = dict.fromkeys(_ASCII_TOKENS, -5.0) | {"</s>": 0.0, "<s>": 0.0, "▁as": -1.0}
            tokenizer = Tokenizer(models.Unigram(list(scores.items()), unk_id=0))
            tokenizer.normalizer = normalizers.NFKC()
            tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
            tokenizer.decoder = decoders.Metaspace()
        case "llama":
            tokenizer = Tokenizer(models.BPE(ascii_ids, merges=[], unk_token="<unk>"))
            tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
            tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1)])
        case _:
            tokenizer = Tokenizer(models.BPE(ascii_ids, merges=[], unk_token="<unk>" if family == "ascii" else None))
            tokenizer.decoder = decoders.Fuse()
    return tokenizer


def write_text_rows(path: Path, texts: list[str | None]) -> None:
    """Write a file of JSON lines with one row for each text."""
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(encode_text_rows(texts))


def encode_text_rows(texts: list[str | None], field: str = "text") -> bytes:
    return "".join(json.dumps({field: text}) + "\n" for text in texts).encode()


def invoke_pack(source: object, out: Path, *options: object) -> Result:
    """Run `tapestry corpus pack`, which may fail."""
    argv = ["corpus", "pack", source, "--out", out, *options]
    return CliRunner().invoke(app, [str(argument) for argument in argv])


def pack_corpus(source: object, out: Path, *options: object) -> dict[str, Any]:
    """Run `tapestry corpus pack`, which must succeed. Return its JSON report, with its messages under "stderr"."""
    result = invoke_pack(source, out, *options, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout) | {"stderr": result.stderr}


def read_packed_tokens(corpus: Path) -> list[list[int]]:
    """Return the token ids of each document in a corpus, including its boundary token."""
    documents = []
    for entry in read_manifest(corpus).shards:
        shard = Shard(corpus / entry.name)
        *whole_documents, _remainder = np.split(shard.tokens_T, shard.ends_D)
        documents += [tokens.tolist() for tokens in whole_documents]
    return documents


def read_packed_texts(corpus: Path) -> list[str]:
    """Return the text of each document in a corpus, without its special tokens."""
    without_boundaries = [tokens[:-1] for tokens in read_packed_tokens(corpus)]
    return read_tokenizer(corpus / "tokenizer").tokenizer.decode_batch(without_boundaries)


def read_all_files(folder: Path) -> dict[Path, bytes]:
    """Return the content of every file below a folder, by its relative path."""
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
