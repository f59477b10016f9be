"""`tapestry corpus pack`: turns every document that a peer would train on into tokens in shards."""

from collections.abc import Callable
from pathlib import Path

from peers.data.choice import Choice
from peers.data.gather import DataFile
from peers.data.shards.encoding import InWords
from peers.data.shards.manifest import TOKENIZER_FOLDER, Corpus
from peers.data.shards.vocabulary import put_vocabulary, require_size
from peers.data.shards.writing import Told, write_corpus
from peers.data.tokenizer import tokenizer_digest_of
from peers.machine.scratch import hidden_beside
from peers.terminal.figures import in_bytes
from swarm.errors import DataError, UsageError
from swarm.sovereignty.formats import Format, Kind, format_of


def pack(
    choice: Choice,
    out: Path,
    *,
    name: str,
    tokenizer: Path | None = None,
    vocabulary: int | None = None,
    say: Callable[[str], None] = lambda _: None,
    progress: Told = lambda _: None,
) -> Corpus:
    """Writes a corpus to `out`, which must not exist yet.

    Args:
        choice: the choice of files from a data folder. The files for training are packed, and stay under their policy.
        name: name of the corpus, for people.
        tokenizer: a folder with a tokenizer; without it a new one is trained on a sample.
        vocabulary: number of tokens of a new tokenizer; by default the highest possible.
        say: called with progress messages.
        progress: called with the number of bytes read.

    Raises:
        UsageError: there is no tokenizer in the given folder, or no new one can have that vocabulary.
        ModelError: the given tokenizer cannot be used.
        DataError: a file cannot be read, there is no text, or the disk refuses.
        StateError: another process writes the same corpus.
    """
    require_size(vocabulary, tokenizer)
    files = choice.trained
    if any(format_of(file.path.name) == Format(Kind.TOKENS) for file in files):
        raise UsageError("the folder is packed already: give the one with the text")
    out.parent.mkdir(parents=True, exist_ok=True)
    with hidden_beside(out, "tapestry corpus pack") as scratch:
        folder = scratch / TOKENIZER_FOLDER
        try:
            folder.mkdir()
            say("taking the tokenizer" if tokenizer else "training a tokenizer on a sample")
            words, boundary = put_vocabulary(files, tokenizer, folder, vocabulary)
            say(f"packing {in_bytes(choice.size_bytes)} with {words.size:,} tokens")
            corpus = write_corpus(
                scratch,
                [DataFile.of(file) for file in files],
                choice.rules,
                InWords(words, boundary, words.bos),
                name=name,
                tokenizer=tokenizer_digest_of(folder),
                progress=progress,
            )
            scratch.rename(out)
        except OSError as error:
            raise DataError(f"the corpus cannot be written to {out.parent}: {error.strerror}") from None
    return corpus
