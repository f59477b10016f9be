"""The tokenizer of a corpus: a given one, or a byte-level BPE trained on a sample of the text.

A byte-level tokenizer can encode every text in any language, and decodes it unchanged.
"""

import json
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from pathlib import Path

from peers.data.shards.pieces import END, TextFile, pieces_of, word_end
from peers.data.tokenizer import TOKENIZER_NAME, copy_tokenizer, read_json_object, token_text, tokenizer_files
from peers.data.tokens import TextTokenizer, read_tokenizer
from peers.terminal.figures import format_size
from swarm.clock import process_s
from swarm.errors import ModelError, UsageError

MIN_VOCABULARY, MAX_VOCABULARY = 257, 32_768
"""Tokens of a new tokenizer. The fewest are one for every byte and one that ends a document."""
_SAMPLE_BYTES = 1500
"""Bytes of sample text for each token of a new tokenizer. More text takes longer, and hardly changes the tokens."""
_BYTES_A_TOKEN = 4
"""In usual text."""
_KNOWN_ENDS = (END, "</s>", "<eos>", "<|end_of_text|>", "<|im_end|>")
_CHUNK_BYTES = 4_096
_ALL_FILES_UP_TO = 1_024
"""Up to so many files, each gives at least a chunk. Of more files, small ones take turns."""
_MIN_DIFFERENT_BYTES, _MAX_DIFFERENT_BYTES = 1_500_000, 6_000_000
"""Between these limits different words may make a quarter of the sample, so that little text trains quickly."""


def require_size(size: int | None, given: Path | None) -> None:
    """Raises UsageError if no new tokenizer can have so many tokens, or if a given tokenizer is used."""
    if size is None:
        return
    if given is not None:
        raise UsageError("--vocabulary is for a new tokenizer, and --tokenizer brings one: leave one out")
    if not MIN_VOCABULARY <= size <= MAX_VOCABULARY:
        raise UsageError(f"--vocabulary takes {MIN_VOCABULARY} to {MAX_VOCABULARY:,} tokens, not {size:,}")


def copy_vocabulary(given: Path, folder: Path) -> None:
    """Copies a tokenizer into an empty folder. Raises UsageError if there is none, or OSError."""
    if TOKENIZER_NAME not in tokenizer_files(given):
        raise UsageError(f"{given} has no {TOKENIZER_NAME}: give a folder with a tokenizer as transformers writes it")
    copy_tokenizer(given, folder)


def read_vocabulary(folder: Path) -> tuple[TextTokenizer, int]:
    """A tokenizer, and its token that ends a document. Raises ModelError if it is unreadable or has no such token."""
    words = read_tokenizer(folder)
    files = ("tokenizer_config.json", "special_tokens_map.json")
    named = [token_text(read_json_object(folder / name).get("eos_token")) for name in files]
    for text in (*named, *_KNOWN_ENDS):
        if text is not None and (token := words.tokenizer.token_to_id(text)) is not None:
            return words, token
    raise ModelError("the tokenizer names no token that ends a text: set eos_token in its tokenizer_config.json")


def train_vocabulary(
    files: Sequence[TextFile],
    folder: Path,
    size: int,
    max_tokens: int | None = None,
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
    if max_tokens is None:
        chunks = sample_of_all(files, size_bytes, END)
    else:
        chunks = sample_of_first(files, min(size_bytes, _BYTES_A_TOKEN * max_tokens), END)
    texts = within_memory(chunks, lambda read: doing(f"reading a sample: {format_size(read)}", None))
    sample_bytes, began_s = sum(len(text.encode()) for text in texts), process_s()
    trained: Future[str] = Future()
    # Python handles Ctrl+C only between calls of the library, and this one call takes up to a minute.
    threading.Thread(target=_train, args=(texts, size, trained), daemon=True).start()
    while wait([trained], timeout=0.2).not_done:
        doing(f"training a tokenizer on {format_size(sample_bytes)}, for {process_s() - began_s:.0f} s", None)
    (folder / TOKENIZER_NAME).write_text(trained.result(), encoding="utf-8")
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": END,
        "clean_up_tokenization_spaces": False,
        # transformers 4 would add `token_type_ids`, which `generate` refuses.
        "model_input_names": ["input_ids", "attention_mask"],
    }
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


def sample_of_all(files: Sequence[TextFile], size_bytes: int, separator: str) -> Iterator[bytes]:
    """The beginning of each file's text. A file's part of the sample follows its share of all text."""
    total, owed = max(1, sum(text.size_bytes for text in files)), 0.0
    least = _CHUNK_BYTES if len(files) <= _ALL_FILES_UP_TO else 0
    for text in files:
        owed += size_bytes * text.size_bytes / total
        if (wanted := max(least, owed)) > 0:
            for chunk in _beginning(text, wanted, separator):
                owed -= len(chunk)
                yield chunk


def sample_of_first(files: Sequence[TextFile], size_bytes: int, separator: str) -> Iterator[bytes]:
    """The beginning of all text, for a corpus that ends before its files do."""
    for text in files:
        if size_bytes <= 0:
            return
        for chunk in _beginning(text, size_bytes, separator):
            size_bytes -= len(chunk)
            yield chunk


def within_memory(chunks: Iterator[bytes], progress: Callable[[int], None]) -> list[str]:
    """As many of the chunks as the limit on different words allows, drawn evenly.

    Training needs up to 150 bytes of memory for each byte of the sample's *different* words. Without spaces, nearly
    every phrase is a different word, so a limit on all bytes is not enough. `progress` gets the bytes so far.
    """
    found: list[bytes] = []
    size = 0
    for chunk in chunks:
        found.append(chunk)
        size += len(chunk)
        progress(size)
    random.Random(0).shuffle(found)
    left = min(_MAX_DIFFERENT_BYTES, max(_MIN_DIFFERENT_BYTES, size // 4))
    seen: set[bytes] = set()
    sample: list[str] = []
    for chunk in found:
        new = set(chunk.split()) - seen
        seen |= new
        left -= sum(map(len, new))
        if left < 0:
            break
        sample.append(chunk.decode())
    return sample


def _beginning(text: TextFile, size_bytes: float, separator: str) -> Iterator[bytes]:
    """Chunks from the file's beginning, until they have this size. Short documents share a chunk."""
    held = b""
    with closing(pieces_of(text, separator, lambda _: None)) as pieces:
        for piece in pieces:
            held += piece.text + b"\n" * piece.ends
            while len(held) > _CHUNK_BYTES:
                cut = word_end(held, 0, _CHUNK_BYTES)
                yield held[:cut]
                held, size_bytes = held[cut:], size_bytes - cut
                if size_bytes <= 0:
                    return
    if held:
        yield held
