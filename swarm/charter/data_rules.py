"""Checks a charter's `data` table: the licences that it allows, and the corpora that the run provides."""

from collections.abc import Sequence

from swarm.charter.checks import check_count, check_digest, check_name, check_number, check_unique, fold_name
from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import CharterError

MAX_LICENCES = 256
MAX_CORPORA = 64
MAX_CORPUS_BYTES = 2**50
MAX_LICENCE_CHARACTERS = 200
"""The limit on the combined length of a corpus's licences, which is the same as for the licence in a policy."""
MAX_SECURE_REPLAY_SHARE = 0.5
"""Only private text hides an update in a secure sum, and it must fill half of the planned steps."""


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
    _check_replay(charter)


def _check_replay(charter: Charter) -> None:
    """Raise `CharterError` unless at most one corpus is replay, with a share that leaves room for the peers' text."""
    names = [corpus.name for corpus in charter.data.corpora if corpus.replay]
    if len(names) > 1:
        raise CharterError(f"the corpora {', '.join(names)} are all marked as replay: pack them into one")

    corpus = charter.data.replay
    if corpus is None:
        return
    if not 0 < corpus.share < 1:
        raise CharterError(f"the replay corpus {corpus.name} needs a share above 0 and below 100%, such as 25%")
    if isinstance(charter.aggregation, SecureSum) and corpus.share > MAX_SECURE_REPLAY_SHARE:
        raise CharterError(
            f"the replay corpus {corpus.name} has a share of {corpus.share:.1%}, but open text hides no update in a "
            f"secure sum: give it at most {MAX_SECURE_REPLAY_SHARE:.0%}"
        )
