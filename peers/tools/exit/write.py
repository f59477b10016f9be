"""Writes an exit bundle: one file with a peer's models, records and ledger, and a signed manifest of them.

Writing needs no network, and the peer may keep running. A bundle is a tar file, so that one digest identifies it and
any machine can open it. It gets its final name only after passing the same check that a stranger would make.

A *piece* is one file of the bundle (`contents.py`), and `Leaving` is what the manifest says besides its list of files.
`guide.py` has the text that goes into each bundle, which describes its layout.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.data.tokenizer import has_tokenizer
from peers.machine.scratch import empty_folder, hidden_beside
from peers.provenance.dsse import read_statement, seal
from peers.provenance.statement import Base, installed_code
from peers.provenance.subjects import STATEMENT_NAME, Subject
from peers.tools.exit import contents, tarball
from peers.tools.exit import manifest as manifests
from peers.tools.exit.check import BundleReport, check_bundle, check_passport, keys_of, may_lack_shared_base
from peers.tools.exit.guide import format_guide
from peers.tools.exit.manifest import Leaving, Manifest
from peers.tools.lineage.affected import assess_model
from peers.tools.lineage.history import base_at, read_run
from peers.tools.lineage.newest_round import save_newest_round
from peers.tools.lineage.sign import sign_state
from peers.tools.lineage.verify import verify
from peers.tools.lineage.withdrawal_evidence import collect_evidence
from swarm.chain.run import Run
from swarm.charter.documents import read_document
from swarm.charter.passport import MAX_PASSPORT_BYTES
from swarm.errors import LineageError, PassportError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.platform.files import remove_file, rename_path
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.policy import read_policy
from swarm.storage.past_rounds import restorable_rounds
from swarm.storage.policies import policy_path
from swarm.storage.shared_base import EXPORT
from swarm.sync.folder import VerifiedRound, end_of, last_record, verify_folder
from swarm.versioning import serialization

_MAX_TRIES = 3
"""A running peer may delete an old checkpoint during the copy, so the copy is tried several times."""
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class Extras:
    """What a bundle contains besides the state folder."""

    builds: tuple[Path, ...] = ()
    policies: tuple[Path, ...] = ()
    """Policy files that neither the state folder nor a build has kept."""
    passport: Path | None = None
    """The peer's passport, in place of the one that the state folder may have."""
    private_key: Path | None = None
    """The peer's key file, if the bundle is to hold it."""


def write_bundle(
    state: Path,
    out: Path,
    identity: Identity,
    extras: Extras,
    *,
    at: float,
    report: Callable[[str], None] = lambda text: None,
) -> BundleReport:
    """Write a bundle to `out`, which must not exist yet, and return the report of its check.

    Args:
        at: the time of the signatures, in Unix seconds.
        report: receives progress messages, since verifying a long run's records takes minutes.

    Raises:
        UsageError: a path does not exist.
        LineageError: the state folder has a fault.
        ModelError: the charter names a tokenizer, and the state folder does not hold it.
        StateError: a file cannot be read or written.
    """
    with hidden_beside(out, "tapestry exit") as scratch:
        for _ in range(_MAX_TRIES - 1):
            times_before = _modification_times(state)
            try:
                return _write_once(state, scratch, out, identity, extras, at, report)
            except LineageError, FileNotFoundError:
                if _modification_times(state) == times_before:
                    raise  # no peer is running there, so another try would fail in the same way
            report("the peer has changed its state folder meanwhile: beginning anew")
        return _write_once(state, scratch, out, identity, extras, at, report)


def _modification_times(state: Path) -> dict[str, int]:
    """Return the modification times of the files and folders that a running peer changes."""
    paths = [state / name for name in (LEDGER_NAME, "records", "results", "snapshots")]
    return {path.name: path.stat().st_mtime_ns for path in paths if path.exists()}


def _write_once(
    state: Path, scratch: Path, out: Path, identity: Identity, extras: Extras, at: float, report: Callable[[str], None]
) -> BundleReport:
    empty_folder(scratch)  # an earlier try may have left files
    run = read_run(state, None)
    model = run.charter.model
    save_newest_round(run, state, report)
    report("copying the state folder")
    model_files = [*contents.model_pieces(state, model), *contents.tokenizer_pieces(state, model.tokenizer_digest)]
    pieces = contents.copy_pieces([*contents.state_pieces(state), *model_files], scratch)

    # The head is derived from the copy, which a running peer cannot change.
    state_copy = scratch / manifests.STATE_FOLDER
    run = read_run(state_copy, None)
    if may_lack_shared_base(run):
        pieces = _drop_unsaved_rounds(pieces, state_copy, report)
    verified_rounds = verify_folder(run, state_copy, on_progress=report)
    head = base_at(run, end_of(run, verified_rounds))
    has_shared_base = manifests.has_shared_base(piece.name for piece in pieces)
    if has_shared_base or _should_have_checkpoint(run, state):
        report(f"signing the Shared Base of round {head.round}")
        model_folder = _signed_model_folder(state, run, head, scratch, identity, at)
        pieces += contents.folder_pieces(model_folder, f"{manifests.STATE_FOLDER}/{EXPORT}")
    if extras.passport is None:
        extras = replace(extras, passport=_find_passport(state, run, verified_rounds, identity.peer_id))
    pieces += _extra_pieces(extras, {piece.name for piece in pieces})

    report(f"writing {len(pieces):,} files, {sum(piece.size_bytes for piece in pieces):,} bytes")
    keys = serialization.to_json(keys_of(run, verified_rounds, identity.peer_id))
    pieces.append(contents.BundleFile.of(manifests.KEYS_NAME, msgspec.json.format(keys) + b"\n"))
    leaving = Leaving(
        made_at=at,
        peer=identity.peer_id,
        base=head,
        sizes_bytes=(),  # known only once the guide, which is made from these facts, has been added
        has_private_key=extras.private_key is not None,
        code=installed_code(),
    )
    withdrawals = assess_model(collect_evidence(run, state_copy), head.round, head.state)
    guide = format_guide(
        leaving, model, withdrawals, has_shared_base=has_shared_base, has_passport=extras.passport is not None
    )
    pieces.append(contents.BundleFile.of(manifests.GUIDE_NAME, guide))
    pieces.sort(key=lambda piece: piece.name)
    bundle = scratch / "bundle"
    _write_archive(bundle, pieces, leaving, identity)

    unpacked = scratch / "check"
    unpacked.mkdir()
    report("checking the bundle as a stranger will, from the charter on")
    bundle_report = check_bundle(bundle, run.id, (), unpacked)
    rename_path(bundle, out)
    return bundle_report


def _should_have_checkpoint(run: Run, state: Path) -> bool:
    """Return whether the lack of a checkpoint is a fault. A peer that has exported its model had also saved one."""
    return not may_lack_shared_base(run) or (state / EXPORT).exists()


def _find_passport(state: Path, run: Run, verified_rounds: Sequence[VerifiedRound], peer: PeerId) -> Path | None:
    """Return the state folder's passport, unless it would fail the bundle's check and so keep the peer from leaving."""
    path = state / PASSPORT_NAME
    try:
        check_passport(read_document(path, MAX_PASSPORT_BYTES, PassportError), run, verified_rounds, peer)
    except UsageError, PassportError, LineageError:
        return None
    return path


def _drop_unsaved_rounds(
    pieces: Sequence[contents.BundleFile], state_copy: Path, report: Callable[[str], None]
) -> list[contents.BundleFile]:
    """Remove the records after the newest state that the copy leads to, and return the remaining pieces.

    A peer that does not vote saves every record but only some states, and a bundle with a state has to end there.
    """
    last_round = last_record(state_copy)
    saved_round = max(restorable_rounds(state_copy), default=last_round)
    if saved_round < last_round:
        report(
            f"the bundle ends with round {saved_round} of {last_round}, the newest whose model is saved. "
            "For a later one, let the peer catch up and stop it first"
        )
    unsaved = {state_copy / "records" / f"{number:09d}" for number in range(saved_round + 1, last_round + 1)}
    for path in unsaved:
        remove_file(path, missing_ok=True)
    return [piece for piece in pieces if piece.path not in unsaved]


def _write_archive(bundle: Path, pieces: Sequence[contents.BundleFile], leaving: Leaving, identity: Identity) -> None:
    """Sign a manifest of the pieces, and write it and the pieces as a tar file."""
    leaving = msgspec.structs.replace(leaving, sizes_bytes=tuple(piece.size_bytes for piece in pieces))
    subjects = tuple(Subject(piece.name, piece.digest()) for piece in pieces)
    envelope = seal(serialization.to_json(Manifest(subject=subjects, predicate=leaving)), identity)
    with bundle.open("wb") as file:
        bundle.chmod(_OWNER_ONLY)
        tarball.write_member(file, manifests.MANIFEST_NAME, len(envelope), [envelope])
        for piece in pieces:
            tarball.write_member(file, piece.name, piece.size_bytes, piece.parts())
        tarball.write_end(file)


def _signed_model_folder(state: Path, run: Run, head: Base, scratch: Path, identity: Identity, at: float) -> Path:
    """Return a signed model folder of the base `head`: the peer's own if that qualifies, and otherwise a new one."""
    state_copy = scratch / manifests.STATE_FOLDER
    existing = state / EXPORT
    with suppress(LineageError, UsageError):
        _, statement = read_statement(existing / STATEMENT_NAME)
        if statement.predicate.base == head and has_tokenizer(existing, run.charter.model.tokenizer_digest):
            verdict = verify(existing, state_copy, run.id)
            if verdict.coverage.weights and verdict.withdrawals == statement.predicate.withdrawals:
                return existing
    sign_state(state_copy, identity, tier=Tier.PUBLIC, at=at, folder=scratch / EXPORT)
    return scratch / EXPORT


def _extra_pieces(extras: Extras, included_names: Collection[str]) -> list[contents.BundleFile]:
    """Return the files of the extras, without policies that the bundle has already."""
    pieces = [piece for build in extras.builds for piece in contents.build_pieces(build)]
    policies: dict[str, Path] = {}
    for path in extras.policies:
        name = policy_path(Path(manifests.STATE_FOLDER), read_policy(path).digest).as_posix()
        if name not in included_names:
            policies[name] = path
    pieces += [contents.BundleFile.of(name, path.read_bytes()) for name, path in policies.items()]
    if extras.passport is not None:
        data = read_document(extras.passport, MAX_PASSPORT_BYTES, PassportError)
        pieces.append(contents.BundleFile.of(manifests.PASSPORT_NAME, data))
    if extras.private_key is not None:
        pieces.append(contents.BundleFile.of(manifests.IDENTITY_NAME, extras.private_key.read_bytes()))
    return pieces
