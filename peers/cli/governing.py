"""Reads a run's rules: the founders' charter, and the governance documents that follow it."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.arguments import require_existing
from swarm.charter import epochs, files
from swarm.charter.documents import read_document
from swarm.charter.epochs import MAX_DOCUMENT_BYTES, Rules, SignedDocument
from swarm.charter.holdings import Equivocation, Rejected, Taken, judge, newest_of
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
    """The rules of a run, with every valid document in force, even those for a later round.

    Its expiry is judged by the newest charter: an amendment may have moved it.

    Raises:
        UsageError: a path does not exist.
        CharterError: the charter or a document is not valid, or the run has expired.
    """
    genesis = Rules.genesis(verify_charter(files.read(charter)))
    paths: list[Path] = []
    for path in documents or []:
        paths += (
            sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [require_existing(path, "--documents")]
        )
    held = _held(genesis, [read_document(path, MAX_DOCUMENT_BYTES, CharterError) for path in paths])
    rules = newest_of(genesis, held)
    check_not_expired(rules.charter, unix_s())
    return rules


def read_governance_document(path: Path) -> SignedDocument:
    """One governance document, without checking it. Raises UsageError or CharterError."""
    return epochs.decode(read_document(path, MAX_DOCUMENT_BYTES, CharterError))


def _held(genesis: Rules, waiting: list[bytes]) -> tuple[bytes, ...]:
    held: tuple[bytes, ...] = ()
    while waiting:
        verdicts = [judge(genesis, held, data) for data in waiting]
        for verdict in verdicts:
            if isinstance(verdict, Equivocation):
                raise CharterError(verdict.reason)
        taken = [verdict.data for verdict in verdicts if isinstance(verdict, Taken)]
        refused = [verdict.reason for verdict in verdicts if isinstance(verdict, Rejected)]
        if refused and not taken:
            raise CharterError(refused[0])
        held += tuple(taken[:1])
        waiting = [data for data in waiting if data not in held] if taken else []
    return held
