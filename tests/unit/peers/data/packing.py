"""Small tokenizers of the usual families, and `tapestry corpus pack` in this process."""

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


def write_tokenizer(family: str, parent: Path) -> Path:
    """A folder with a tokenizer whose boundary is `</s>`."""
    letters = ["<unk>", "▁", *string.printable]
    numbered = {letter: number for number, letter in enumerate(letters)}
    match family:
        case "bytes" | "unmarked" | "lower":  # GPT-2's; the second has a boundary that is not marked as special
            alphabet = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġw", "Ġwo"]
            made = Tokenizer(models.BPE({each: at for at, each in enumerate(alphabet)}, [("Ġ", "w"), ("Ġw", "o")]))
            made.pre_tokenizer, made.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
            if family == "lower":
                made.normalizer = normalizers.Lowercase()
        case "unigram":  # T5's has its special tokens among its pieces
            made = Tokenizer(
                models.Unigram([*((each, -5.0) for each in letters), ("</s>", 0.0), ("<s>", 0.0), ("▁as", -1.0)], 0)
            )
            made.normalizer = normalizers.NFKC()
            made.pre_tokenizer, made.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
        case "llama":  # it adds a space and BOS to every text
            made = Tokenizer(models.BPE(numbered, [], unk_token="<unk>"))
            made.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
            made.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse(), decoders.Strip(" ", 1)])
        case _:
            made = Tokenizer(models.BPE(numbered, [], unk_token="<unk>" if family == "ascii" else None))
            made.decoder = decoders.Fuse()
    (made.add_tokens if family == "unmarked" else made.add_special_tokens)(["<s>", "</s>"])
    if family == "llama":
        made.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", len(letters))])
    folder = parent / f"tokenizer-{family}"
    folder.mkdir()
    made.save(str(folder / "tokenizer.json"))
    return folder


def write_text_rows(path: Path, texts: list[str | None]) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(encode_text_rows(texts))


def encode_text_rows(texts: list[str | None], field: str = "text") -> bytes:
    return "".join(json.dumps({field: text}) + "\n" for text in texts).encode()


def invoke_pack(source: object, out: Path, *words: object) -> Result:
    return CliRunner().invoke(app, ["corpus", "pack", *map(str, (source, "--out", out, *words))])


def pack_corpus(source: object, out: Path, *words: object) -> dict[str, Any]:
    """The command's JSON document, with its stderr under "said"."""
    result = invoke_pack(source, out, *words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout) | {"said": result.stderr}


def read_packed_tokens(out: Path) -> list[list[int]]:
    shards = [Shard(out / entry.name) for entry in read_manifest(out).shards]
    return [each.tolist() for shard in shards for each in np.split(shard.tokens_T, shard.ends_D)[:-1]]


def read_packed_texts(out: Path) -> list[str]:
    """The documents, decoded without the special tokens that they hold."""
    return read_tokenizer(out / "tokenizer").tokenizer.decode_batch([each[:-1] for each in read_packed_tokens(out)])


def read_all_files(out: Path) -> dict[Path, bytes]:
    return {path.relative_to(out): path.read_bytes() for path in out.rglob("*") if path.is_file()}
