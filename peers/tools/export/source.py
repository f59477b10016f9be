"""Gets a verified Shared Base from the SOURCE argument of a command, which is a state folder or an invite.

With an invite, this machine *visits* the run: it connects only to download the base, and takes no part in rounds. For
that it needs a passport, the certificate that admits a key to the run:

1. With `--identity`, that member's key signs a passport for a throw-away key.
2. Otherwise, if `tapestry join` has kept a passport for the run, the visit uses that. Two daemons with one key would
   take each other's streams, so while that peer is running, its state folder is read instead.
3. Otherwise, in a run that admits volunteers, a throw-away key signs its own passport.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from peers.cli.output import print_message
from peers.models.lora.frozen_sources import provide
from peers.running import state_folders
from peers.running.ending import read_ending
from peers.running.invites import invite_to_dial
from peers.running.visiting import run_until_signal, visitor_passport
from peers.tools.export.local_states import local_states
from peers.tools.lineage.base import VerifiedBase, verify_base
from peers.tools.lineage.history import read_run
from peers.tools.lineage.notices import unstated_notice
from peers.tools.lineage.withdrawal_evidence import collect_evidence
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Refused
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.corpora.folder import CorpusFolder
from swarm.errors import NetworkError, PassportError, StateError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, decode
from swarm.net.typed_address import is_unambiguous_address
from swarm.node.discovery.network import fresh_identity
from swarm.node.discovery.resolver import resolve
from swarm.node.lifecycle.paths import CHARTER_NAME, IDENTITY_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.sync.folder import last_record
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from swarm.observer.entrance import Visitor

_MIN_INVITE_CHARACTERS = 40
"""A shorter argument counts as a model's name, and a longer one as an invite, even if it has been cut off."""


def read_source(argument: str) -> Path | Invite | None:
    """Return the state folder or the invite that an argument names, or None if it is neither.

    Raises:
        TapestryError: the argument is a damaged invite, or an address that does not lead to the expected run.
    """
    # Unlike the methods of `Path`, this treats a name that is too long as missing.
    if os.path.exists(argument):  # noqa: PTH110
        path = Path(argument)
        return path if (path / CHARTER_NAME).is_file() else None
    if is_unambiguous_address(argument):
        return resolve(argument, print_message)
    if "/" in argument or "@" in argument or len(argument) < _MIN_INVITE_CHARACTERS:
        return None
    return decode(argument)


@dataclass(frozen=True, kw_only=True)
class BaseFetcher:
    """Reads or downloads verified bases on behalf of one command."""

    scratch: Path
    """A temporary folder for downloads."""
    identity: Path | None = None
    """A member's key file."""
    report: Callable[[str], None]
    """Receives progress messages."""
    warn: Callable[[str], None]
    check: Callable[[Run], None] = lambda run: None
    """Called with the run before any long work, so that it can raise if the command cannot use that run."""

    def get_base(self, source: Path | Invite, round_number: int | None) -> VerifiedBase:
        """Return the base after a round, or the newest one. Raises a TapestryError that names the remedy."""
        if isinstance(source, Path):
            return self._read_base(source, round_number)

        self.report("looking for the run")
        own_state = self._find_own_state(source)
        if own_state is not None and state_folders.is_in_use(own_state):
            return self._read_base_of_running_peer(own_state, round_number)
        try:
            verified = self.visit(source, round_number, own_state)
        except NetworkError as error:
            hint = _local_hint(source, after_round=0)
            if hint:
                error.add_note(hint)
            raise
        if round_number is None:
            hint = _local_hint(source, after_round=verified.position.round)
            if hint:
                self.warn(hint)
        return verified

    def _read_base(self, state: Path, round_number: int | None) -> VerifiedBase:
        self.check(read_run(state, None))
        self.report("verifying the run's records and the model, from the charter on")
        verified = verify_base(state, round_number, self.report)
        if round_number is None and verified.position.round == 0:
            self.warn(
                f"{state} has no trained round, so this is the model before training. If the run has begun, "
                "give its invite, or the state folder of a peer that has caught up"
            )
        if verified.position.round:
            for line in unstated_notice(state, verified.withdrawals):
                self.warn(line)
        ending = read_ending(state)
        if round_number is None and ending is not None and not ending.has_final_model:
            self.warn(f"this is only round {verified.position.round}: {ending.advice}")
        return verified

    def _read_base_of_running_peer(self, state: Path, round_number: int | None) -> VerifiedBase:
        if round_number is None and not last_record(state):
            raise StateError(
                f"this machine's peer is using its passport, and has no trained round in {state} yet: try again once "
                "it has one, or give --identity with a member's key. --round 0 gives the model before training"
            )
        self.warn(f"this machine's peer is using its passport: the model comes from {state}, as far as that peer is")
        return self._read_base(state, round_number)

    def get_records(self, invite: Invite) -> Path:
        """Return a folder with a run's charter, records and governance documents. Raises as `get_base`."""
        from swarm.observer.visit import fetch_records

        self.report("looking for the run")
        own_state = self._find_own_state(invite)
        if own_state is not None and state_folders.is_in_use(own_state):
            self.warn(f"this machine's peer is using its passport: the records come from {own_state}")
            return own_state

        folder = self.scratch / invite.run_id
        folder.mkdir(exist_ok=True)
        with self._visitor(own_state) as visitor:
            fetching = fetch_records(invite_to_dial(invite, self.identity), visitor, folder, self.report)
            doubt = run_until_signal(fetching)
        if doubt:
            self.warn(f"the run may have later rounds and withdrawals, because {doubt}")
        return folder

    def get_frozen_weights(self, source: Path | Invite, base: VerifiedBase) -> None:
        """Make an adapter run's frozen weights available in `base.state`. Other runs have none. Raises as `provide`."""
        model = base.run.charter.model
        if not model.is_adapter:
            return
        local_folders = local_states(base.run.id)
        provide(base.state, model, local_folders, partial(self._download_frozen_weights, source), self.report)

    def _download_frozen_weights(
        self, source: Path | Invite, folder: CorpusFolder, on_progress: Callable[[int], None]
    ) -> None:
        from swarm.observer.visit import fetch_frozen_weights

        own_state = None if isinstance(source, Path) else self._find_own_state(source)
        is_peer_running = own_state is not None and state_folders.is_in_use(own_state)
        if isinstance(source, Path) or is_peer_running:
            raise NetworkError("other peers give them through the run's invite, while this machine's peer is stopped")
        with self._visitor(own_state) as visitor:
            run_until_signal(fetch_frozen_weights(invite_to_dial(source, self.identity), visitor, folder, on_progress))

    def _find_own_state(self, invite: Invite) -> Path | None:
        """Return the state folder in which `tapestry join` keeps a passport for this run, unless a key was given."""
        if self.identity:
            return None
        for state in local_states(invite.run_id):
            if (state / PASSPORT_NAME).is_file() and (state / IDENTITY_NAME).is_file():
                return state
        return None

    @contextmanager
    def _visitor(self, own_state: Path | None) -> "Generator[Visitor]":
        """Provide the key and passport for a visit: those in `own_state`, or else new ones."""
        from swarm.observer.entrance import Visitor

        if own_state is None:
            member = None if self.identity is None else Identity.load(self.identity)
            with fresh_identity() as key:
                yield Visitor(
                    key, lambda run: self._check_passport(run, visitor_passport(run, Identity.load(key), member))
                )
            return
        with state_folders.lock(own_state):
            passport = passports.read(own_state / PASSPORT_NAME)
            yield Visitor(
                own_state / IDENTITY_NAME, lambda run: self._check_passport(run, passport), own_state / LEDGER_NAME
            )

    def _check_passport(self, run: Run, passport: SignedPassport) -> SignedPassport:
        """Return the passport, after checking that the command can use the run and that the run would admit it."""
        self.check(run)
        verdict = run.rules.admit(passport, passport.payload.peer_id, unix_s())
        if isinstance(verdict, Refused):
            raise PassportError(
                f"the run refuses this machine's passport ({verdict.reason.value.replace('_', ' ')}): "
                "give --identity with a member's valid key file, or a state folder instead of the invite"
            )
        return passport

    def visit(self, invite: Invite, round_number: int | None, own_state: Path | None = None) -> VerifiedBase:
        """Download a base, using the key in `own_state` or else a throw-away key."""
        from swarm.observer.visit import fetch_base

        folder = self.scratch / invite.run_id
        folder.mkdir(exist_ok=True)
        with self._visitor(own_state) as visitor:
            fetching = fetch_base(invite_to_dial(invite, self.identity), visitor, folder, round_number, self.report)
            run, download = run_until_signal(fetching)
        if download.doubt:
            self.warn(download.doubt)
        return VerifiedBase(
            run, download.position, download.base_N, folder, download.leaves, collect_evidence(run, folder)
        )


def _local_hint(invite: Invite, after_round: int) -> str:
    """Suggest a state folder on this machine that has rounds beyond `after_round`. Empty if there is none."""
    furthest = next(iter(local_states(invite.run_id)), None)
    if furthest is None or last_record(furthest) <= after_round:
        return ""
    # A running peer is soon ahead of any download, which is not worth a hint.
    if after_round and state_folders.is_in_use(furthest):
        return ""
    return f"this machine has round {last_record(furthest)}: give {shell_word(furthest)} instead of the invite"
