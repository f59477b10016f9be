"""Provides a corpus's tokenizer, by copying an existing one or by training a byte-level BPE on a sample of the text.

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

MIN_VOCABULARY = 257
"""The smallest new tokenizer has a token for every byte, and one that ends a document."""
MAX_VOCABULARY = 32_768
_SAMPLE_BYTES_PER_ENTRY = 1500
"""The sample's size for each entry of the vocabulary. More text takes longer, and hardly changes the result."""
_TYPICAL_BYTES_PER_TOKEN = 4
KNOWN_END_TOKENS = (END, "</s>", "<eos>", "<|end_of_text|>", "<|im_end|>")
_CHUNK_BYTES = 4_096
_MAX_FILES_ALL_SAMPLED = 1_024
"""With up to this many files, each gives at least one chunk. With more, only some of the small ones are sampled."""
_MIN_DISTINCT_BYTES = 1_500_000
_MAX_DISTINCT_BYTES = 6_000_000
"""The limit on the bytes of the sample's distinct words is a quarter of its size, but between these two values."""


def require_size(size: int | None, tokenizer: Path | None) -> None:
    """Raise UsageError if `--vocabulary` is out of range, or is given together with an existing tokenizer."""
    if size is None:
        return
    if tokenizer is not None:
        raise UsageError("--vocabulary is for a new tokenizer, and --tokenizer brings one: leave one out")
    if not MIN_VOCABULARY <= size <= MAX_VOCABULARY:
        raise UsageError(f"--vocabulary takes {MIN_VOCABULARY} to {MAX_VOCABULARY:,} tokens, not {size:,}")


def require_tokenizer(source: Path) -> None:
    """Raise UsageError unless the folder has a tokenizer."""
    if TOKENIZER_NAME not in tokenizer_files(source):
        raise UsageError(f"{source} has no {TOKENIZER_NAME}: give a folder with a tokenizer as transformers writes it")


def copy_vocabulary(source: Path, folder: Path) -> None:
    """Copy a tokenizer into an empty folder. Raises UsageError if `source` has none, or OSError."""
    require_tokenizer(source)
    copy_tokenizer(source, folder)


def read_vocabulary(folder: Path) -> tuple[TextTokenizer, int]:
    """Return a folder's tokenizer, and its token that ends a document. Raises ModelError if either is missing."""
    tokenizer = read_tokenizer(folder)
    settings_files = ("tokenizer_config.json", "special_tokens_map.json")
    configured = [token_text(read_json_object(folder / name).get("eos_token")) for name in settings_files]
    for text in (*configured, *KNOWN_END_TOKENS):
        token = None if text is None else tokenizer.tokenizer.token_to_id(text)
        if token is not None:
            return tokenizer, token
    raise ModelError("the tokenizer names no token that ends a text: set eos_token in its tokenizer_config.json")


def train_vocabulary(
    files: Sequence[TextFile],
    folder: Path,
    size: int,
    max_tokens: int | None = None,
    show_activity: Callable[[str, float | None], None] = lambda _text, _share: None,
) -> None:
    """Train a tokenizer on a sample of the files, and write it into an empty folder.

    Args:
        size: the size of the vocabulary. Too little text gives a smaller one.
        max_tokens: the limit of the corpus, if it has one. The sample then comes from the text before that limit.
        doing: called often, with the current activity and the fraction of it that is done.

    Raises:
        DataError: a file cannot be read.
        OSError: the tokenizer cannot be written.
    """
    wanted_bytes = _SAMPLE_BYTES_PER_ENTRY * size
    if max_tokens is None:
        chunks = sample_of_all(files, wanted_bytes, END)
    else:
        chunks = sample_of_first(files, min(wanted_bytes, _TYPICAL_BYTES_PER_TOKEN * max_tokens), END)
    texts = limit_distinct_words(
        chunks, lambda read_bytes: show_activity(f"reading a sample: {format_size(read_bytes)}", None)
    )
    sample_bytes = sum(len(text.encode()) for text in texts)

    # Training is a single call of the library that takes up to a minute. Python handles Ctrl+C only between such
    # calls, so it runs in another thread.
    began_s = process_s()
    result: Future[str] = Future()
    threading.Thread(target=_train, args=(texts, size, result), daemon=True).start()
    while wait([result], timeout=0.2).not_done:
        show_activity(f"training a tokenizer on {format_size(sample_bytes)}, for {process_s() - began_s:.0f} s", None)

    (folder / TOKENIZER_NAME).write_text(result.result(), encoding="utf-8")
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": END,
        "clean_up_tokenization_spaces": False,
        # transformers 4 would add `token_type_ids`, which `generate` refuses.
        "model_input_names": ["input_ids", "attention_mask"],
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


def _train(texts: Sequence[str], size: int, result: Future[str]) -> None:
    """Train a byte-level BPE, and set `result` to the content of its `tokenizer.json`."""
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
        result.set_result(tokenizer.to_str(pretty=True))
    except BaseException as error:  # noqa: BLE001
        result.set_exception(error)  # the waiting thread raises it


def sample_of_all(files: Sequence[TextFile], size_bytes: int, separator: str) -> Iterator[bytes]:
    """Yield chunks from the beginning of every file, with each file's share of the sample proportional to its size."""
    total_bytes = max(1, sum(text.size_bytes for text in files))
    min_bytes = _CHUNK_BYTES if len(files) <= _MAX_FILES_ALL_SAMPLED else 0
    owed_bytes = 0.0  # negative if earlier files have given more than their shares
    for text in files:
        owed_bytes += size_bytes * text.size_bytes / total_bytes
        wanted_bytes = max(min_bytes, owed_bytes)
        if wanted_bytes > 0:
            for chunk in _first_chunks(text, wanted_bytes, separator):
                owed_bytes -= len(chunk)
                yield chunk


def sample_of_first(files: Sequence[TextFile], size_bytes: int, separator: str) -> Iterator[bytes]:
    """Yield chunks from the beginning of the whole text, for a corpus that ends before its files do."""
    bytes_left = size_bytes
    for text in files:
        if bytes_left <= 0:
            return
        for chunk in _first_chunks(text, bytes_left, separator):
            bytes_left -= len(chunk)
            yield chunk


def limit_distinct_words(chunks: Iterator[bytes], progress: Callable[[int], None]) -> list[str]:
    """Return a random selection of the chunks whose distinct words stay within a limit.

    Training needs up to 150 bytes of memory for each byte of the sample's *distinct* words. In a script without spaces,
    nearly every phrase is a distinct word, so a limit on the sample's total size is not enough.

    Args:
        progress: called with the total number of bytes read so far.
    """
    all_chunks: list[bytes] = []
    total_bytes = 0
    for chunk in chunks:
        all_chunks.append(chunk)
        total_bytes += len(chunk)
        progress(total_bytes)
    random.Random(0).shuffle(all_chunks)

    budget_bytes = min(_MAX_DISTINCT_BYTES, max(_MIN_DISTINCT_BYTES, total_bytes // 4))
    known_words: set[bytes] = set()
    sample: list[str] = []
    for chunk in all_chunks:
        new_words = set(chunk.split()) - known_words
        known_words |= new_words
        budget_bytes -= sum(map(len, new_words))
        if budget_bytes < 0:
            break
        sample.append(chunk.decode())
    return sample


def _first_chunks(text: TextFile, size_bytes: float, separator: str) -> Iterator[bytes]:
    """Yield chunks from a file's beginning until they add up to `size_bytes`. Short documents share a chunk."""
    buffer = b""
    bytes_left = size_bytes
    with closing(pieces_of(text, separator, lambda _: None)) as pieces:
        for piece in pieces:
            buffer += piece.text
            if piece.ends:
                buffer += b"\n"
            while len(buffer) > _CHUNK_BYTES:
                cut = word_end(buffer, 0, _CHUNK_BYTES)
                yield buffer[:cut]
                buffer = buffer[cut:]
                bytes_left -= cut
                if bytes_left <= 0:
                    return
    if buffer:
        yield buffer
