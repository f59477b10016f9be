"""Reads a run's rules from files: the founders' charter, and the amendments and revocations (*documents*) since."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.arguments import require_existing
from peers.cli.output import print_message
from swarm.charter import epochs, files
from swarm.charter.documents import read_document
from swarm.charter.epochs import MAX_DOCUMENT_BYTES, Rules, SignedDocument
from swarm.charter.log import Refusal, Rejected
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.errors import CharterError

DocumentsOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--documents",
        description="Amendments and revocations in force: a file, or a folder of them such as a "
        "peer's STATE/governance. "
        "Repeat for more.",
    ),
]
CharterOption = Annotated[Path, typer.Option("--charter", description="The run's founding charter.")]


def read_rules(charter: Path, documents: list[Path] | None) -> Rules:
    """Return the rules of a run with every valid document applied, even those that are for a later round.

    The run's expiry is judged by the newest charter, since an amendment may have moved it.

    Raises:
        UsageError: A path does not exist.
        CharterError: The charter or a document is not valid, or the run has expired.
    """
    from swarm.storage.disk import read_file
    from swarm.storage.document_files import decode_log
    from swarm.storage.documents import DocumentStore
    from swarm.storage.store import LOG_NAME

    genesis = Rules.genesis(verify_charter(files.read(charter)))
    paths: list[Path] = []
    for path in documents or []:
        if path.is_dir():
            paths += sorted(filter(Path.is_file, path.iterdir()))
        else:
            paths.append(require_existing(path, "--documents"))

    store = DocumentStore(genesis)
    for path in paths:
        if path.name == LOG_NAME:
            store.take_stored(decode_log(read_file(path)))
    contents = [read_document(path, MAX_DOCUMENT_BYTES, CharterError) for path in paths if path.name != LOG_NAME]
    _report_refusals(store.take_unordered(contents), store.newest)

    rules = store.newest
    check_not_expired(rules.charter, unix_s())
    return rules


def read_governance_document(path: Path) -> SignedDocument:
    """Read one amendment or revocation without verifying it. An unreadable file is a `UsageError` or `CharterError`."""
    return epochs.decode(read_document(path, MAX_DOCUMENT_BYTES, CharterError))


def _report_refusals(refusals: list[Refusal], rules: Rules) -> None:
    """Raise `CharterError` for a refused document, or only mention it if a key change may be the cause.

    A state folder can still hold what a thief has signed with a key that has lost since.
    """
    for refusal in refusals:
        may_be_stale = isinstance(refusal, Rejected) and refusal.code in ("refused", "too_many")
        if not (may_be_stale and rules.revoked.key_changes):
            raise CharterError(refusal.reason)
        print_message(f"ignoring a document that is not in force: {refusal.reason}")
