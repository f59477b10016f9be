"""The tokenizer of a corpus: a given one, or a byte-level BPE trained on a sample of the text.

A byte-level tokenizer can encode every text in any language, and decodes it unchanged.
"""

import json
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, cast

from peers.data.shards import sample
from peers.data.shards.pieces import END, TextFile
from peers.data.tokenizer import TOKENIZER_NAME, put_tokenizer, tokenizer_files
from peers.data.tokens import TextTokenizer, read_tokenizer
from peers.terminal.figures import in_bytes
from swarm.clock import process_s
from swarm.errors import DataError, ModelError, UsageError

LEAST_VOCABULARY, MAX_VOCABULARY = 257, 32_768
"""Tokens of a new tokenizer. The fewest are one for every byte and one that ends a document."""
_SAMPLE_BYTES = 1500
"""Bytes of sample text for each token of a new tokenizer. More text takes longer, and hardly changes the tokens."""
_BYTES_A_TOKEN = 4
"""In usual text."""
_KNOWN_ENDS = (END, "</s>", "<eos>", "<|end_of_text|>", "<|im_end|>")


def require_size(size: int | None, given: Path | None) -> None:
    """Raises UsageError if no new tokenizer can have so many tokens, or if a given tokenizer is used."""
    if size is None:
        return
    if given is not None:
        raise UsageError("--vocabulary is for a new tokenizer, and --tokenizer brings one: leave one out")
    if not LEAST_VOCABULARY <= size <= MAX_VOCABULARY:
        raise UsageError(f"--vocabulary takes {LEAST_VOCABULARY} to {MAX_VOCABULARY:,} tokens, not {size:,}")


def copy_vocabulary(given: Path, folder: Path) -> None:
    """Copies a tokenizer into an empty folder. Raises UsageError if there is none, or OSError."""
    if TOKENIZER_NAME not in tokenizer_files(given):
        raise UsageError(f"{given} has no {TOKENIZER_NAME}: give a folder with a tokenizer as transformers writes it")
    put_tokenizer(given, folder)


def read_vocabulary(folder: Path) -> tuple[TextTokenizer, int]:
    """A tokenizer, and its token that ends a document. Raises ModelError if it is unreadable or has no such token."""
    words = read_tokenizer(folder)
    return words, _end_of_text(folder, words)


def train_vocabulary(
    files: Sequence[TextFile],
    folder: Path,
    size: int,
    most_tokens: int | None = None,
    doing: Callable[[str, float | None], None] = lambda _text, _share: None,
) -> None:
    """Trains a tokenizer on a sample of the files, and puts it into an empty folder.

    Args:
        size: number of tokens. Little text gives fewer.
        most_tokens: the limit of the corpus, if it has one. The sample is then of the text before that limit.
        doing: called often, with the current work and the share of it that is done.

    Raises:
        DataError: a file cannot be read.
        OSError: the disk refuses.
    """
    size_bytes = _SAMPLE_BYTES * size
    if most_tokens is None:
        chunks = sample.of_all_files(files, size_bytes, END)
    else:
        chunks = sample.of_first_files(files, min(size_bytes, _BYTES_A_TOKEN * most_tokens), END)
    texts = sample.within_memory(chunks, lambda read: doing(f"reading a sample: {in_bytes(read)}", None))
    sample_bytes, began_s = sum(len(text.encode()) for text in texts), process_s()
    trained: Future[str] = Future()
    # Python handles Ctrl+C only between calls of the library, and this one call takes up to a minute.
    threading.Thread(target=_train, args=(texts, size, trained), daemon=True).start()
    while wait([trained], timeout=0.2).not_done:
        doing(f"training a tokenizer on {in_bytes(sample_bytes)}, for {process_s() - began_s:.0f} s", None)
    (folder / TOKENIZER_NAME).write_text(trained.result(), encoding="utf-8")
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "clean_up_tokenization_spaces": False}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n")


def _train(texts: Sequence[str], size: int, trained: Future[str]) -> None:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    try:
        tokenizer = Tokenizer(models.BPE())
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        trainer = trainers.BpeTrainer(
            vocab_size=size,
            special_tokens=[END],
            initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
            show_progress=False,
        )
        tokenizer.train_from_iterator(texts, trainer)
        trained.set_result(tokenizer.to_str(pretty=True))
    except BaseException as error:  # noqa: BLE001
        trained.set_exception(error)  # the waiting thread raises it


def _end_of_text(folder: Path, words: TextTokenizer) -> int:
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
