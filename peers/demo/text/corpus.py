"""Gets the text for the demo and for some benchmarks from the first source that works, and keeps it in a cache.

The sources are the modules `debian` and `plone`. Each has a name (`SOURCE`), a `VERSION` and a function `fetch`.
"""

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
    """Return `$XDG_CACHE_HOME/tapestry`, or `~/.cache/tapestry` if that variable is unset or relative."""
    # The Unix location is used on macOS too, because earlier releases have filled it there.
    return Unix("tapestry").user_cache_path


def prepare(cache: Path, log: Callable[[str], None], prefer: SourceName | None = None) -> Corpus:
    """Return the corpus of the preferred source or, if that fails, of the other one with a note that says why.

    Args:
        cache: The folder for fetched text, which is created if needed. A complete corpus in it needs no network.
        log: Receives short progress messages.
        prefer: The source to try first. The default is Debian.

    Raises:
        DataError: No source works, or the cache cannot be written.
    """
    preferred = prefer or debian.SOURCE
    preferred_first = sorted(_SOURCES, key=lambda name: name != preferred)

    failures: list[str] = []
    for name in preferred_first:
        try:
            corpus = _load_or_fetch(cache, name, log)
        except DataError as error:
            log(f"No text from {name}: {error}")
            failures.append(f"No text from {name}: {error}.")
            continue
        except OSError as error:
            raise DataError(f"the cache {cache} cannot be used: {error.strerror or error}") from error

        sizes = [f"{language} {path.stat().st_size / 1e6:.2f} MB" for language, path in corpus.train.items()]
        return replace(corpus, notes=(*failures, *corpus.notes, f"Training text: {', '.join(sizes)}."))
    raise DataError(f"no text for the pilot ({' '.join(failures)} `tapestry demo --data` takes your own text.)")


def _load_or_fetch(cache: Path, name: str, log: Callable[[str], None]) -> Corpus:
    """Return a source's corpus from the cache, after fetching it if the cache has no intact copy."""
    source = _SOURCES[name]
    corpus = store.load(cache, name, source.VERSION)
    if corpus is not None:
        return corpus

    (cache / name).mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".fetch-", dir=cache / name) as scratch:
        raw = source.fetch(Path(scratch).resolve(), log)
    log("Removing repeats and what also appears in the held-out text")
    return store.save(cache, raw)
