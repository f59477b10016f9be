"""`prepare`: gets the pilot's text from the first source that works, and keeps it in a cache."""

import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Literal

from platformdirs.unix import Unix

from peers.demo.text import debian, plone, store
from peers.demo.text.store import Corpus
from swarm.errors import DataError

SourceName = Literal["debian", "plone"]

_SOURCES = {debian.SOURCE: debian, plone.SOURCE: plone}


def default_cache() -> Path:
    """`$XDG_CACHE_HOME/tapestry`, or `~/.cache/tapestry` where that is unset or relative."""
    return Unix("tapestry").user_cache_path  # on macOS too, where earlier releases have filled it


def prepare(cache: Path, say: Callable[[str], None], prefer: SourceName | None = None) -> Corpus:
    """The corpus of the preferred source (by default Debian), or of the other one, with a note about the reason.

    Args:
        cache: folder for fetched text; made when absent. A complete corpus in it is used without any network.
        say: called with short progress messages.

    Raises:
        DataError: no source works, or the cache cannot be written.
    """
    names = sorted(_SOURCES, key=lambda name: name != (prefer or debian.SOURCE))
    failures: list[str] = []
    for name in names:
        source = _SOURCES[name]
        try:
            corpus = store.load(cache, name, source.VERSION)
            if corpus is None:
                (cache / name).mkdir(parents=True, exist_ok=True)
                with tempfile.TemporaryDirectory(prefix=".fetch-", dir=cache / name) as scratch:
                    raw = source.fetch(Path(scratch).resolve(), say)
                say("Removing repeats and what also stands in the held-out text")
                corpus = store.save(cache, raw)
        except DataError as error:
            say(f"No text from {name}: {error}")
            failures.append(f"No text from {name}: {error}.")
        except OSError as error:
            raise DataError(f"the cache {cache} cannot be used: {error.strerror or error}") from error
        else:
            sizes = ", ".join(
                f"{language} {path.stat().st_size / 1e6:.2f} MB" for language, path in corpus.train.items()
            )
            return replace(corpus, notes=(*failures, *corpus.notes, f"Training text: {sizes}."))
    raise DataError(f"no text for the pilot ({' '.join(failures)} `tapestry demo --data` takes your own text.)")
