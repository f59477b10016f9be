"""Reads what a build takes over from a peer's state folder: who the peer is, and how and how much it has trained."""

import math
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from peers.data.shards.own import export_samples, find_copy
from peers.data.shards.pinned import NO_PINS, Pins
from peers.training.state.files import RECENT_STEPS_FILE, STATE_FILE
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.errors import TapestryError
from swarm.events.tail import LOG_NAME, Tail
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.platform.files import NO_FOLLOW, NO_WAIT, open_descriptor
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.passport_log import read_passports
from swarm.sync.folder import verify_folder

_PIECE_BYTES = 2**24


class PeerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a build takes over from the peer. A field is empty if the state folder does not tell."""

    peer: str = ""
    member: str = ""
    jurisdiction: str = ""
    run_steps: int = 0
    """The steps that have counted in the Shared Base: the member's, or among volunteers this peer's."""
    has_other_peers: bool = False
    """Whether some of those steps were made by other peers of the member."""
    trainer: events.TrainerSetUp | None = None


def read_peer_facts(run: Run, state: Path, last_round: int) -> PeerFacts:
    """Return the facts about a state folder's peer up to a round. Raises LineageError or StateError."""
    peer = ""
    trainer = None
    with suppress(TapestryError):  # a peer may have its key elsewhere
        peer = Identity.load(state / IDENTITY_NAME).peer_id
    for event in _read_starts(state):
        if isinstance(event, events.NodeStarted):
            peer = event.peer
        elif isinstance(event, events.TrainerSetUp):
            trainer = event

    rounds = [verified.decided for verified in verify_folder(run, state, last_round)]
    known = [entry.passport for decided in rounds for entry in decided.roster.participants if entry.passport]
    for line in read_passports(state):
        with suppress(TapestryError):
            known.append(passports.decode(line))
    own = [signed.payload for signed in known if signed.payload.peer_id == peer]
    if not own:
        return PeerFacts(peer=peer, trainer=trainer)

    passport = own[-1]
    counted = (decided.roster.participants[index] for decided in rounds for index in decided.counted)
    if run.charter.admits_volunteers:
        updates = [entry for entry in counted if entry.peer == peer]
    else:
        updates = [entry for entry in counted if entry.member == passport.member]
    tokens = sum(entry.tokens for entry in updates)
    training = run.charter.training
    steps = math.ceil(tokens / (training.batch_size * training.sequence_length))
    return PeerFacts(
        peer=peer,
        member=passport.member,
        jurisdiction=passport.jurisdiction,
        run_steps=steps,
        has_other_peers=any(entry.peer != peer for entry in updates),
        trainer=trainer,
    )


def _read_starts(state: Path) -> list[events.AnyEvent]:
    """Return the logged events with which the node and the trainer have started."""
    starts: list[events.AnyEvent] = []
    log = Tail(state / LOG_NAME)
    with suppress(OSError):
        while True:
            for line in log.lines():
                if b"NodeStarted" in line or b"TrainerSetUp" in line:
                    with suppress(msgspec.DecodeError, UnicodeDecodeError):  # a killed node leaves half a line
                        starts.append(events.decode_line(line).event)
            if not log.has_more:
                break
    return starts


def samples_to_inherit(state: Path, datasets: Sequence[str]) -> Pins:
    """Return the peer's held-out samples of these data sets, which a build must hold out too. Raises DataError."""
    copy = find_copy(state)
    return NO_PINS if copy is None else export_samples(copy, datasets)


def copy_trainer_state(state: Path, folder: Path) -> None:
    """Copy the optimizer's state and the recent steps of the peer's trainer, if it has any. Raises StateError."""
    with disk_errors(folder):
        folder.mkdir(exist_ok=True)
    for name in (STATE_FILE, RECENT_STEPS_FILE):
        # The sandboxed trainer writes that folder, so a link or a pipe may stand in a file's place.
        try:
            descriptor = open_descriptor(state / SCRATCH_NAME / name, os.O_RDONLY | NO_FOLLOW | NO_WAIT)
        except OSError:
            continue
        try:
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                pieces = iter(partial(os.read, descriptor, _PIECE_BYTES), b"")
                replace_file(folder / name, pieces, mode=0o600)
        finally:
            os.close(descriptor)
