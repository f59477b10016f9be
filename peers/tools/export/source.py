"""Gets a verified Shared Base from the SOURCE of a command: a state folder, or an invite.

A visit by invite needs a passport. The first of these gives one:

1. A member's key signs a passport for a throw-away key.
2. In a run that admits volunteers, a throw-away key signs its own.
3. `tapestry join` has kept one. Two daemons with one key would take each other's streams, so while that peer runs,
   its state folder is read instead.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from peers.models.lora.frozen_sources import provide
from peers.running import state_folders
from peers.running.visiting import run_until_signal, visitor_passport
from peers.tools.lineage.base import VerifiedBase, verify_base
from peers.tools.lineage.history import read_run
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Refused
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.corpora.folder import CorpusFolder
from swarm.errors import NetworkError, PassportError, StateError, TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, decode
from swarm.node.discovery.network import fresh_identity
from swarm.node.lifecycle.paths import CHARTER_NAME, IDENTITY_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sync.folder import last_record
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from swarm.observer.entrance import Visitor

_SHORTEST_INVITE = 40
"""Letters. A shorter word counts as a name, a longer one as an invite, which may be cut."""


def read_source(text: str) -> Path | Invite | None:
    """The state folder or the invite that a word names; None for any other word.

    Raises:
        UsageError: the word is a damaged invite.
    """
    # Unlike the methods of `Path`, this takes a name that is too long as missing.
    if os.path.exists(text):  # noqa: PTH110
        return Path(text) if (Path(text) / CHARTER_NAME).is_file() else None
    return decode(text) if "/" not in text and "@" not in text and len(text) >= _SHORTEST_INVITE else None


@dataclass(frozen=True, kw_only=True)
class BaseFetcher:
    """Gets bases for one command."""

    scratch: Path
    """Takes the files that a visit brings."""
    identity: Path | None = None
    """A member's key file."""
    say: Callable[[str], None]
    """Gets the current work."""
    warn: Callable[[str], None]
    check: Callable[[Run], None] = lambda run: None
    """Sees the run before any long work, and raises if the command cannot use it."""

    def base(self, source: Path | Invite, round_number: int | None) -> VerifiedBase:
        """The base after a round (None: the newest). Raises a TapestryError that names the remedy."""
        if isinstance(source, Path):
            self.check(read_run(source, None))
            self.say("verifying the run's records and the model, from the charter on")
            verified = verify_base(source, round_number, self.say)
            if round_number is None and verified.mark.round == 0:
                self.warn(
                    f"{source} has no trained round, so this is the model before training. If the run has begun, "
                    "give its invite, or the state folder of a peer that has caught up"
                )
            return verified
        self.say("looking for the run")
        joined = self._joined(source)
        if joined is not None and state_folders.is_in_use(joined):
            return self._base_of_running_peer(joined, round_number)
        try:
            verified = self.visit(source, round_number, joined)
        except NetworkError as error:
            if hint := _local_hint(source, after_round=0):
                error.add_note(hint)
            raise
        if round_number is None and (hint := _local_hint(source, after_round=verified.mark.round)):
            self.warn(hint)
        return verified

    def _base_of_running_peer(self, state: Path, round_number: int | None) -> VerifiedBase:
        if round_number is None and not last_record(state):
            raise StateError(
                f"this machine's peer is using its passport, and has no trained round in {state} yet: try again once "
                "it has one, or give --identity with a member's key. --round 0 gives the model before training"
            )
        self.warn(f"this machine's peer is using its passport: the model comes from {state}, as far as that peer is")
        return self.base(state, round_number)

    def frozen(self, source: Path | Invite, base: VerifiedBase) -> None:
        """Gets an adapter run's frozen weights to where `frozen_of(base.state, model)` looks. Raises as `provide`."""
        model, peers_state = base.run.charter.model, list[Path]()
        if model.is_adapter:
            with suppress(UsageError):  # no home folder
                peers_state.append(state_folders.place_of(base.run.id))
            provide(base.state, model, peers_state, partial(self._frozen_from_peers, source), self.say)

    def _frozen_from_peers(self, source: Path | Invite, folder: CorpusFolder, tell: Callable[[int], None]) -> None:
        from swarm.observer.visit import fetch_frozen

        joined = None if isinstance(source, Path) else self._joined(source)
        if isinstance(source, Path) or (joined is not None and state_folders.is_in_use(joined)):
            raise NetworkError("other peers give them through the run's invite, while this machine's peer is stopped")
        with self._visitor(joined) as visitor:
            run_until_signal(fetch_frozen(source, visitor, folder, tell))

    def _joined(self, invite: Invite) -> Path | None:
        """The state folder in which `tapestry join` keeps a passport for this run; None without, or with a key file."""
        try:
            state = state_folders.place_of(invite.run_id)
        except UsageError:  # no home folder
            return None
        if self.identity or not all((state / name).is_file() for name in (PASSPORT_NAME, IDENTITY_NAME, CHARTER_NAME)):
            return None
        read_run(state, invite.run_id)  # the folder's name has only the beginning of the id
        return state

    @contextmanager
    def _visitor(self, joined: Path | None) -> Generator["Visitor"]:
        from swarm.observer.entrance import Visitor

        if joined is None:
            member = None if self.identity is None else Identity.load(self.identity)
            with fresh_identity() as key:
                yield Visitor(key, lambda run: self._admitted(run, visitor_passport(run, Identity.load(key), member)))
            return
        with state_folders.lock(joined):
            kept = passports.read(joined / PASSPORT_NAME)
            yield Visitor(joined / IDENTITY_NAME, lambda run: self._admitted(run, kept), joined / LEDGER_NAME)

    def _admitted(self, run: Run, signed: SignedPassport) -> SignedPassport:
        self.check(run)
        verdict = run.rules.admit(signed, signed.payload.peer_id, unix_s())
        if isinstance(verdict, Refused):
            raise PassportError(
                f"the run refuses this machine's passport ({verdict.reason.value.replace('_', ' ')}): "
                "give --identity with a member's valid key file, or a state folder instead of the invite"
            )
        return signed

    def visit(self, invite: Invite, round_number: int | None, joined: Path | None = None) -> VerifiedBase:
        """Downloads a base with the key of a state folder, or else with a throw-away key."""
        from swarm.observer.visit import fetch_base

        folder = self.scratch / invite.run_id
        folder.mkdir(exist_ok=True)
        with self._visitor(joined) as visitor:
            run, taken = run_until_signal(fetch_base(invite, visitor, folder, round_number, self.say))
        if taken.doubt:
            self.warn(taken.doubt)
        return VerifiedBase(run, taken.mark, taken.base_N, folder)


def _local_hint(invite: Invite, after_round: int) -> str:
    """Names the default state folder with the most rounds of this run; empty if none is beyond `after_round`."""
    last_rounds: dict[Path, int] = {}
    with suppress(UsageError, OSError):  # no home folder
        for state in state_folders.default_folders():
            with suppress(TapestryError):  # the folder of another run
                read_run(state, invite.run_id)
                last_rounds[state] = last_record(state)
    furthest = max(last_rounds, key=lambda state: last_rounds[state], default=None)
    # A running peer is soon ahead of any download.
    if furthest is None or last_rounds[furthest] <= after_round or (after_round and state_folders.is_in_use(furthest)):
        return ""
    return f"this machine has round {last_rounds[furthest]}: give {shell_word(furthest)} instead of the invite"
