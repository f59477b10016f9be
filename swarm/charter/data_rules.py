"""Checks a charter's `data` table: the licences that it allows, and the corpora that the run provides."""

from collections.abc import Sequence

from swarm.charter.checks import check_count, check_digest, check_name, check_number, check_unique, fold_name
from swarm.charter.manifest import Charter
from swarm.errors import CharterError

MAX_LICENCES = 256
MAX_CORPORA = 64
MAX_CORPUS_BYTES = 2**50
MAX_LICENCE_CHARACTERS = 200
"""The limit on the combined length of a corpus's licences, which is the same as for the licence in a policy."""


def check_licences(key: str, licences: Sequence[str]) -> None:
    """Raise `CharterError` unless the list at `key` has a limited number of distinct, printable names."""
    check_count(key, len(licences), 0, MAX_LICENCES)
    for licence in licences:
        check_name(key, licence)
    check_unique("licence", licences)


def check_corpora(charter: Charter) -> None:
    """Raise `CharterError` unless the corpora are distinct and licensed, and either all or none have a share.

    A corpus's `share` is its mixing weight in the training, where 0 means that none is set.
    """
    corpora = charter.data.corpora
    check_count("data.corpora", len(corpora), 0, MAX_CORPORA)
    for corpus in corpora:
        check_name("data.corpora.name", corpus.name)
        check_digest("data.corpora.digest", corpus.digest)
        check_number("data.corpora.bytes", corpus.bytes, 1, MAX_CORPUS_BYTES)
        # A token takes at least one byte, so the limit on bytes serves for tokens too.
        check_number("data.corpora.tokens", corpus.tokens, 1, MAX_CORPUS_BYTES)
        check_number("data.corpora.share", corpus.share, 0.0, 1.0)
        if bool(corpus.share) != bool(corpora[0].share):
            raise CharterError("data.corpora.share is set for some corpora only: give each corpus a share")

        check_licences("data.corpora.licences", corpus.licences)
        if not corpus.licences:
            raise CharterError(f"corpus {corpus.name} has no licence: text without one cannot be passed on")
        if len(" AND ".join(corpus.licences)) > MAX_LICENCE_CHARACTERS:
            raise CharterError(f"corpus {corpus.name} is under too many licences: make several corpora of it")

    check_unique("corpus name", (fold_name(corpus.name) for corpus in corpora))
    check_unique("corpus digest", (corpus.digest for corpus in corpora))
    if corpora and not charter.model.tokenizer_digest:
        raise CharterError("data.corpora hold tokens, and model.tokenizer_digest does not say of which tokenizer")
