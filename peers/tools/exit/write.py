"""Writes a bundle: one file, with the signed manifest first. Uses no network; the peer may be at work meanwhile.

A bundle is a tar file because one digest names it and any machine can open it. The file gets its final name only after
it has passed the same check that a stranger would make.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.tokenizer import has_tokenizer
from peers.machine.scratch import empty, hidden_beside
from peers.provenance.dsse import read_statement, seal
from peers.provenance.statement import Base
from peers.provenance.subjects import STATEMENT_NAME, Subject
from peers.tools.exit import manifest as manifests
from peers.tools.exit import tarball
from peers.tools.exit.check import Findings, check_bundle, keys_of
from peers.tools.exit.contents import (
    Piece,
    build_pieces,
    model_pieces,
    settled,
    shared_base_pieces,
    state_pieces,
    tokenizer_pieces,
)
from peers.tools.exit.guide import guide
from peers.tools.exit.manifest import Leaving, Manifest
from peers.tools.lineage.code import code
from peers.tools.lineage.history import base_at, read_run, require_state
from peers.tools.lineage.sign import sign_state
from peers.tools.lineage.verify import verify
from swarm import growing
from swarm.chain.run import Run
from swarm.charter.documents import read_document
from swarm.charter.passport import MAX_PASSPORT_BYTES
from swarm.errors import LineageError, PassportError, UsageError
from swarm.identity.key import Identity
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sovereignty.policy import read_policy
from swarm.storage.policies import policy_path
from swarm.storage.shared_base import EXPORT
from swarm.sync.folder import Step, end_of, last_record, walk

_TRIES = 3
"""A peer at work may remove an old checkpoint during the copy, so the copy is tried several times."""


def _nobody(text: str) -> None:
    """The default for `say`: drops the message."""


@dataclass(frozen=True)
class Extras:
    """Things that a bundle takes besides the state folder."""

    builds: tuple[Path, ...] = ()
    policies: tuple[Path, ...] = ()
    """Policy files that neither the state folder nor a build has kept."""
    passport: Path | None = None
    private_key: Path | None = None
    """The peer's key file, if the bundle is to hold it."""


def write_bundle(
    state: Path, out: Path, identity: Identity, extras: Extras, *, at: float, say: Callable[[str], None] = _nobody
) -> Findings:
    """Writes a bundle to `out`, which must not exist yet. Returns the findings of its check.

    `say` gets progress messages: verifying a long run's records takes minutes.

    Raises:
        UsageError: a path does not exist.
        LineageError: the state folder has a fault.
        ModelError: the charter names a tokenizer, and the state folder does not hold it.
        StateError: a file cannot be read or written.
    """
    require_state(state)
    with hidden_beside(out, "tapestry exit") as scratch:
        for _ in range(_TRIES - 1):
            before = _as_it_lies(state)
            try:
                return _written(state, scratch, out, identity, extras, at, say)
            except (LineageError, FileNotFoundError):
                if _as_it_lies(state) == before:
                    raise  # no peer is at work there, so another try gives the same
            say("the peer has changed its state folder meanwhile: beginning anew")
        return _written(state, scratch, out, identity, extras, at, say)


def _as_it_lies(state: Path) -> set[tuple[str, int]]:
    """Names and times of change of the places that a peer at work changes."""
    places = [state / name for name in (LEDGER_NAME, "records", "results", "snapshots")]
    return {(place.name, place.stat().st_mtime_ns) for place in places if place.exists()}


def _written(
    state: Path, scratch: Path, out: Path, identity: Identity, extras: Extras, at: float, say: Callable[[str], None]
) -> Findings:
    empty(scratch)  # remove files of an earlier try
    bundle, into = scratch / "bundle", scratch / "check"
    model = read_run(state, None).charter.model
    say("copying the state folder")
    of_model = [*model_pieces(state, model), *tokenizer_pieces(state, model.tokenizer_digest)]
    pieces = settled([*state_pieces(state), *of_model], scratch)
    taken = scratch / manifests.STATE_FOLDER
    run = read_run(taken, None)
    steps = _walked(run, taken, say)
    head = base_at(run, end_of(run, steps))
    say(f"signing the Shared Base of round {head.round}")
    pieces += shared_base_pieces(_shared_base(state, run, head, scratch, identity, at))
    pieces += _extra_pieces(extras, {piece.name for piece in pieces})
    say(f"writing {len(pieces):,} files, {sum(piece.size_bytes for piece in pieces):,} bytes")
    _write(run, steps, head, pieces, bundle, identity, extras, at)
    into.mkdir()
    say("checking the bundle as a stranger will, from the charter on")
    found = check_bundle(bundle, run.id, (), into)
    bundle.rename(out)
    return found


def _walked(run: Run, state: Path, say: Callable[[str], None]) -> list[Step]:
    last, steps = last_record(state), list[Step]()
    for step in walk(run, state, last):
        steps.append(step)
        say(f"verifying the records of all rounds: {step.after.round:,} of {last:,}")
    return steps


def _shared_base(state: Path, run: Run, head: Base, scratch: Path, identity: Identity, at: float) -> Path:
    """A model folder of the base that the copied records lead to: the peer's own if it is signed, else a new one."""
    taken, own = scratch / manifests.STATE_FOLDER, state / EXPORT
    with suppress(LineageError, UsageError):
        if (
            read_statement(own / STATEMENT_NAME)[1].predicate.base == head
            and has_tokenizer(own, run.charter.model.tokenizer_digest)
            and verify(own, taken, run.id).coverage.weights
        ):
            return own
    sign_state(taken, identity, tier=Tier.PUBLIC, at=at, folder=scratch / EXPORT)
    return scratch / EXPORT


def _write(
    run: Run,
    steps: Sequence[Step],
    head: Base,
    pieces: list[Piece],
    out: Path,
    identity: Identity,
    extras: Extras,
    at: float,
) -> None:
    keys = growing.to_json(keys_of(run, steps, identity.peer_id))
    pieces.append(Piece.of(manifests.KEYS_NAME, msgspec.json.format(keys) + b"\n"))
    leaving = Leaving(
        made_at=at,
        peer=identity.peer_id,
        base=head,
        sizes_bytes=(),
        has_private_key=extras.private_key is not None,
        code=code(),
    )
    pieces.append(Piece.of(manifests.GUIDE_NAME, guide(leaving, run.charter.model)))
    pieces.sort(key=lambda piece: piece.name)
    leaving = msgspec.structs.replace(leaving, sizes_bytes=tuple(piece.size_bytes for piece in pieces))
    subjects = tuple(Subject(piece.name, piece.digest()) for piece in pieces)
    envelope = seal(manifests.encode(Manifest(subject=subjects, predicate=leaving)), identity)
    with out.open("wb") as file:
        out.chmod(0o600)
        tarball.write_member(file, manifests.MANIFEST_NAME, len(envelope), [envelope])
        for piece in pieces:
            tarball.write_member(file, piece.name, piece.size_bytes, piece.parts())
        tarball.write_end(file)


def _extra_pieces(extras: Extras, taken: Collection[str]) -> list[Piece]:
    found = [piece for build in extras.builds for piece in build_pieces(build)]
    policies = {
        policy_path(Path(manifests.STATE_FOLDER), read_policy(path).digest).as_posix(): path for path in extras.policies
    }
    found += [Piece.of(name, path.read_bytes()) for name, path in policies.items() if name not in taken]
    if extras.passport is not None:
        data = read_document(extras.passport, MAX_PASSPORT_BYTES, PassportError)
        found.append(Piece.of(manifests.PASSPORT_NAME, data))
    if extras.private_key is not None:
        found.append(Piece.of(manifests.IDENTITY_NAME, extras.private_key.read_bytes()))
    return found
