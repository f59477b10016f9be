"""Reads a run's rules from files: the founders' charter, and the amendments and revocations (*documents*) since."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.arguments import require_existing
from peers.cli.output import print_message
from swarm.charter import epochs, files
from swarm.charter.documents import read_document
from swarm.charter.epochs import MAX_DOCUMENT_BYTES, Rules, SignedDocument
from swarm.charter.holdings import Accepted, Equivocation, Rejected, judge, newest_of
from swarm.charter.key_change import SignedKeyChange
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.errors import CharterError

DocumentsOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--documents",
        help="Amendments and revocations in force: a file, or a folder of them such as a peer's STATE/governance. "
        "Repeat for more.",
    ),
]
CharterOption = Annotated[Path, typer.Option("--charter", help="The run's founding charter.")]


def read_rules(charter: Path, documents: list[Path] | None) -> Rules:
    """Return the rules of a run with every valid document applied, even those that are for a later round.

    The run's expiry is judged by the newest charter, since an amendment may have moved it.

    Raises:
        UsageError: A path does not exist.
        CharterError: The charter or a document is not valid, or the run has expired.
    """
    genesis = Rules.genesis(verify_charter(files.read(charter)))
    paths: list[Path] = []
    for path in documents or []:
        if path.is_dir():
            paths += sorted(filter(Path.is_file, path.iterdir()))
        else:
            paths.append(require_existing(path, "--documents"))

    accepted = _accept_in_order(genesis, [read_document(path, MAX_DOCUMENT_BYTES, CharterError) for path in paths])
    rules = newest_of(genesis, accepted)
    check_not_expired(rules.charter, unix_s())
    return rules


def read_governance_document(path: Path) -> SignedDocument:
    """Read one amendment or revocation without verifying it. An unreadable file is a `UsageError` or `CharterError`."""
    return epochs.decode(read_document(path, MAX_DOCUMENT_BYTES, CharterError))


def _accept_in_order(genesis: Rules, pending: list[bytes]) -> tuple[bytes, ...]:
    """Return the documents in an order in which each is valid after those before it.

    The files come in any order, and accepting one may make others valid. So each pass accepts only one document, and
    judges the rest again. A rejection is an error only when no document can be accepted any more.
    """
    accepted: tuple[bytes, ...] = ()
    while pending:
        verdicts = [judge(genesis, accepted, data) for data in pending]
        for verdict in verdicts:
            if isinstance(verdict, Equivocation):  # two different amendments claim the same place in the sequence
                raise CharterError(verdict.reason)

        acceptable = [verdict.data for verdict in verdicts if isinstance(verdict, Accepted)]
        if not acceptable:
            _report_rejections([verdict for verdict in verdicts if isinstance(verdict, Rejected)], accepted)
            break
        accepted += (acceptable[0],)
        pending = [data for data in pending if data not in accepted]
    return accepted


def _report_rejections(rejections: list[Rejected], accepted: tuple[bytes, ...]) -> None:
    """Raise `CharterError` for a rejected document, or only mention it if a key change may be the cause.

    A state folder can still hold what a thief has signed with a key that has lost since.
    """
    has_key_change = any(isinstance(epochs.decode(data), SignedKeyChange) for data in accepted)
    for rejection in rejections:
        if not has_key_change or rejection.code not in ("refused", "too_many"):
            raise CharterError(rejection.reason)
        print_message(f"ignoring a document that is not in force: {rejection.reason}")
