"""`tapestry audit evidence`: verifies the proofs that peers keep of others' faults, and says who did what."""

from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_result
from swarm.errors import ProtocolError, StateError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from swarm.chain.fault_proofs import Examined
    from swarm.chain.run import Run


def evidence(
    source: Annotated[
        Path,
        typer.Argument(
            metavar="FILE_OR_STATE", description="An evidence file, or a state folder for all its evidence."
        ),
    ],
    state: Annotated[
        Path | None,
        typer.Option(description="Your own state folder, to check somebody else's file against its records."),
    ] = None,
    charter: Annotated[
        Path | None, typer.Option(description="The run's founding charter; the one in the state folder if left out.")
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Verify the evidence that a peer has kept of a fault, such as a fork, and say who did what.

    Exit 0 if every file proves what it claims, and 1 with the cause if one does not.
    """
    from swarm.chain.run import Run
    from swarm.charter import files
    from swarm.charter.signing import verify_charter

    paths, source_state = _find_files(arguments.require_existing(source, "FILE_OR_STATE"))
    state = source_state if state is None else _require_state(state)
    run = Run(verify_charter(files.read(_find_charter(charter, state))))

    verified: list[Mapping[str, object]] = []
    refused: list[dict[str, str]] = []
    lines: list[str] = []
    for path in paths:
        try:
            examined = _examine_file(run, path)
        except (ProtocolError, StateError) as error:
            refused.append({"file": str(path), "reason": str(error)})
            continue
        is_confirmed = _is_in_history(examined, state)
        fields = {"file": str(path), "kind": examined.kind, "round": examined.round, "is_confirmed": is_confirmed}
        verified.append(fields | asdict(examined.finding))
        lines += _describe(path, examined, is_confirmed=is_confirmed)

    if not paths:
        lines.append(f"{source} holds no evidence: its peer has found no proof of a fault")
    if json or lines:
        document = {"run_id": run.id, "evidence": verified, "refused": refused}
        print_result(document, "\n".join(map(printable, lines)), as_json=json)
    if refused:
        raise StateError("; ".join(entry["reason"] for entry in refused))


def _find_files(source: Path) -> tuple[list[Path], Path | None]:
    """Return the evidence files that a path stands for, and the state folder that they are in, if any."""
    from swarm.storage.evidence_folder import EVIDENCE_FOLDER, EvidenceFolder

    if source.is_dir():
        state = _require_state(source.parent if source.name == EVIDENCE_FOLDER else source)
        folder = EvidenceFolder(state)
        return [folder.path / name for name in folder.names()], state
    if not source.is_file():
        raise UsageError(f"{source} is neither a file nor a folder")

    parent = source.absolute().parent
    is_in_state = parent.name == EVIDENCE_FOLDER and _is_state(parent.parent)
    return [source], parent.parent if is_in_state else None


def _is_state(folder: Path) -> bool:
    return (folder / "records").is_dir()


def _require_state(folder: Path) -> Path:
    if not _is_state(folder):
        raise UsageError(f"{folder} is no peer's state folder: `tapestry status` lists those on this machine")
    return folder


def _find_charter(given: Path | None, state: Path | None) -> Path:
    if given is not None:
        return given
    if state is None or not (state / CHARTER_NAME).exists():
        raise UsageError("give the run's founding charter with --charter, or a state folder that has it with --state")
    return state / CHARTER_NAME


def _examine_file(run: "Run", path: Path) -> "Examined":
    """Verify one file. Raises ProtocolError or StateError with a sentence that names it."""
    from swarm.chain.fault_proofs import MAX_FILE_BYTES
    from swarm.charter.documents import read_limited
    from swarm.round.checking.examination import examine_evidence

    if path.stat().st_size > MAX_FILE_BYTES:
        raise StateError(f"{path} is no evidence file, because it is larger than {MAX_FILE_BYTES // 2**20} MiB")
    data = read_limited(path, MAX_FILE_BYTES, StateError)
    try:
        return examine_evidence(run, data)
    except ProtocolError as error:
        raise ProtocolError(f"{path} is refused, because {error}") from None


def _is_in_history(examined: "Examined", state: Path | None) -> bool:
    """Return whether the record that the evidence builds on is known to be the run's. Round 1 builds on the charter."""
    from swarm.chain.position import stored_digest
    from swarm.storage.store import DiskStore

    if state is None:
        return examined.round == 1
    return stored_digest(DiskStore(state, read_only=True).load_record, examined.round - 1) == examined.previous


def _describe(path: Path, examined: "Examined", *, is_confirmed: bool) -> list[str]:
    finding = examined.finding
    lines = [f"{path}: {finding.summary}.", *(f"  {detail}" for detail in finding.details)]
    if not is_confirmed:
        lines.append(
            f"  Not confirmed: the signatures are valid, but only the file says who voted in round {examined.round}, "
            "so it may be about a history that its signers have invented. Before you act on it, add --state with a "
            f"folder of your own that has record {examined.previous.hex()[:16]} of round {examined.round - 1}."
        )
    peers = (*finding.culprits, *finding.suspects)
    if peers and is_confirmed:
        command = f"`tapestry run ban INVITE --identity KEY {' '.join(peers)}`"
        lines.append(f"  To remove the peers that are proven or suspected to be at fault: {command}")
    return lines
