"""The tokenizer of a corpus: a given one, or a byte-level BPE trained on a sample of the text.

A byte-level tokenizer can encode every text in any language, and decodes it unchanged.
"""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

from peers.data.gather import DataFile, parts_of
from peers.data.tokenizer import TOKENIZER_NAME, put_tokenizer, tokenizer_files
from peers.data.tokens import Words, read_tokenizer
from swarm.errors import DataError, ModelError, UsageError
from swarm.sovereignty.labelling import LabelledFile

LEAST_VOCABULARY, MAX_VOCABULARY = 257, 32_768
"""Tokens of a new tokenizer. The fewest are one for every byte and one that ends a document."""
_SAMPLE_BYTES = 1500
"""Bytes of sample text for each token of a new tokenizer. More text takes longer, and hardly changes the tokens."""
END = "<|endoftext|>"
_LEAST_OF_A_FILE = 4_096
_KNOWN_ENDS = (END, "</s>", "<eos>", "<|end_of_text|>", "<|im_end|>")


def require_size(size: int | None, given: Path | None) -> None:
    """Raises UsageError if no new tokenizer can have so many tokens, or if a given tokenizer is used."""
    if size is None:
        return
    if given is not None:
        raise UsageError("--vocabulary is for a new tokenizer, and --tokenizer brings one: leave one out")
    if not LEAST_VOCABULARY <= size <= MAX_VOCABULARY:
        raise UsageError(f"--vocabulary takes {LEAST_VOCABULARY} to {MAX_VOCABULARY:,} tokens, not {size:,}")


def put_vocabulary(
    files: Sequence[LabelledFile], given: Path | None, folder: Path, size: int | None = None
) -> tuple[Words, int]:
    """Puts a tokenizer into an empty folder. Returns the tokenizer, and the token that ends a document.

    Args:
        files: text that a new tokenizer is trained on.
        given: a folder with a tokenizer to take instead.
        size: number of tokens of a new tokenizer; by default the highest possible. Little text gives fewer.

    Raises:
        UsageError: there is no tokenizer in the given folder.
        ModelError: the given tokenizer cannot be read, or has no token that ends a text.
        DataError: a file cannot be read.
    """
    if given is None:
        _train(files, folder, size or MAX_VOCABULARY)
    elif TOKENIZER_NAME in tokenizer_files(given):
        put_tokenizer(given, folder)
    else:
        raise UsageError(f"{given} has no {TOKENIZER_NAME}: give a folder with a tokenizer as transformers writes it")
    words = read_tokenizer(folder)
    return words, _end_of_text(folder, words)


def _train(files: Sequence[LabelledFile], folder: Path, size: int) -> None:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=[END],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(_sample(files, _SAMPLE_BYTES * size), trainer)
    tokenizer.save(str(folder / TOKENIZER_NAME))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "clean_up_tokenization_spaces": False}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n")


def _sample(files: Sequence[LabelledFile], size_bytes: int) -> Iterator[str]:
    """The beginning of each file's text. A file's part of the sample follows its share of all text."""
    total = sum(file.size_bytes for file in files)
    for file in files:
        left = max(_LEAST_OF_A_FILE, size_bytes * file.size_bytes // max(1, total))
        for part, _ in parts_of(DataFile.of(file)):
            yield part[:left].decode("utf-8", "ignore")
            left -= len(part)
            if left <= 0:
                break


def _end_of_text(folder: Path, words: Words) -> int:
    """The token that ends a text: named by the tokenizer's own files, or else one with a usual name."""
    named: list[str] = []
    for name in ("tokenizer_config.json", "special_tokens_map.json"):
        end = _read(folder / name).get("eos_token")
        content: object = cast("dict[str, object]", end).get("content") if isinstance(end, dict) else end
        if isinstance(content, str):
            named.append(content)
    for text in (*named, *_KNOWN_ENDS):
        token = words.tokenizer.token_to_id(text)
        if token is not None:
            return token
    raise ModelError("the tokenizer names no token that ends a text: set eos_token in its tokenizer_config.json")


def _read(path: Path) -> dict[str, Any]:
    try:
        found: object = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, RecursionError) as error:
        raise DataError(f"{path} cannot be read: {error}") from None
    return cast("dict[str, Any]", found) if isinstance(found, dict) else {}
