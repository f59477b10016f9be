"""Sums up a peer's events: the round that it has reached, and its contribution to the run over all its starts."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from peers.terminal.figures import format_count
from swarm import events
from swarm.errors import StateError
from swarm.storage.disk import replace_file
from swarm.storage.local_folder import LOCAL_MODEL
from swarm.storage.store import snapshot_rounds
from swarm.text.escaping import shell_word

_FILE_NAME = "given.json"


class Contribution(msgspec.Struct, frozen=True, kw_only=True):
    """What this machine has contributed to one run."""

    rounds: int = 0
    """Rounds that counted an update of this machine."""
    tokens: int = 0
    """Tokens trained on for these rounds."""
    bytes: int = 0
    """Bytes sent to all receivers."""

    @property
    def sentence(self) -> str:
        rounds = format_count(self.rounds, "round")
        return f"given so far: {rounds} counted, {self.tokens:,} tokens, {self.bytes / 1e6:,.1f} MB sent"


class Totals:
    """Follows a peer's events, and keeps its `Contribution` up to date in the state folder."""

    def __init__(self, state: Path) -> None:
        self._path = state / _FILE_NAME
        try:
            self.contribution = msgspec.json.decode(self._path.read_bytes(), type=Contribution)
        except OSError, msgspec.DecodeError:  # the ledger still has the exact number of bytes
            self.contribution = Contribution()

        self.fields: dict[str, Any] = {
            "peer_id": None,
            "run_id": None,
            "base_digest": None,
            "rounds_committed": 0,
            "bytes_sent": {},
        }
        """The fields that `--json` prints."""
        self.ended: events.RunEnded | None = None
        """The event that ended the run, once there is one."""
        self._pending_tokens = 0
        """The tokens of updates that no round has counted yet."""
        self.may_be_outdated = False
        """Whether records have come or gone without this peer's taking part, so that `correct` should be called."""
        self._corrected_round = 0
        """The last round that `correct` has covered. Its event may still be on its way."""
        self._sent_bytes = 0
        """The bytes sent since the node started, according to its last report."""

    def see(self, stamped: events.Stamped) -> None:
        """Update the totals with an event."""
        event = stamped.event
        match event:
            case events.NodeStarted():
                self.fields.update(peer_id=event.peer, run_id=event.run_id)
                self._sent_bytes = 0
            case events.Reachable():
                self.fields.update(reachable=event.how, relays=list(event.relays))
            case events.StateReady():
                self.fields.update(rounds_committed=event.round, base_digest=event.digest)
                self.may_be_outdated = self.contribution.rounds > 0  # Its last update may have counted after a crash.
            case events.CaughtUp():
                self.may_be_outdated = self.contribution.rounds > 0
            case events.RoundEmpty():
                self.fields.update(rounds_committed=event.round)
            case events.RunEnded():
                self.ended = event
                self.fields.update(rounds_committed=event.round)
            case events.RolledBack() | events.ChainSwitched():
                # A peer that learns of a rollback through a later recovery reports only that it has switched.
                self.ended = None
                self.may_be_outdated = self.contribution.rounds > 0
                self._corrected_round = 0
            case events.UpdateReady():
                self._pending_tokens += event.tokens
            case events.UpdateLate(kept=False):
                self._pending_tokens = 0
            case events.BytesOut():
                self.fields.update(bytes_sent=event.by_kind)
                total = sum(event.by_kind.values())
                self._add(bytes=total - self._sent_bytes)
                self._sent_bytes = total
            case events.RoundCommitted() | events.RoundRejected():
                self.fields.update(rounds_committed=event.round, base_digest=event.state_digest)
                if isinstance(event, events.RoundRejected):
                    self._pending_tokens = 0  # The trainer starts again from the same base.
                elif self.fields["peer_id"] in event.trained:
                    if event.round > self._corrected_round:
                        self._add(rounds=1, tokens=self._pending_tokens)
                    self._pending_tokens = 0
            case _:
                pass

    def correct(self, *, up_to_round: int, rounds: int, tokens: int) -> None:
        """Replace the tally with the credit in the run's records, which `tapestry status` and the page show."""
        self._corrected_round = up_to_round
        self._add(rounds=rounds - self.contribution.rounds, tokens=tokens - self.contribution.tokens)

    def _add(self, *, rounds: int = 0, tokens: int = 0, bytes: int = 0) -> None:
        old = self.contribution
        self.contribution = Contribution(
            rounds=old.rounds + rounds, tokens=old.tokens + tokens, bytes=old.bytes + bytes
        )
        with suppress(OSError, StateError):  # Rounds may continue with a full disk.
            replace_file(self._path, [msgspec.json.encode(self.contribution)])


def describe_saved_model(state: Path, round_number: int, exported: Path | None) -> str:
    """Return a line that says where the Shared Base is after a peer has ended, or that the peer never had one."""
    if exported is None and not snapshot_rounds(state):
        return f"ended before there was a Shared Base in {state}"
    if not round_number:  # A peer that only idled has reported no round.
        round_number = max(snapshot_rounds(state), default=0)
    unexported = f"in {state}; `tapestry export {shell_word(state)} --out model` writes it for transformers"
    line = f"Shared Base of round {round_number}: {exported or unexported}"
    if exported is None and (state / LOCAL_MODEL).is_dir():
        return (
            f"{line}\nthe model that your script has saved, which may have its local parameters: {state / LOCAL_MODEL}"
        )
    return line
