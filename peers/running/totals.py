"""Sums up a peer's events: the state that it has reached, and its work over all its starts."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from peers.terminal.figures import format_count
from swarm import events
from swarm.errors import StateError
from swarm.storage.disk import replace_file
from swarm.storage.store import snapshot_rounds
from swarm.text.escaping import shell_word

_NAME = "given.json"


class Contribution(msgspec.Struct, frozen=True, kw_only=True):
    """Totals of this machine for one run."""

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
    """Adds a peer's events to the totals in its state folder."""

    def __init__(self, state: Path) -> None:
        self._path = state / _NAME
        try:
            self.contribution = msgspec.json.decode(self._path.read_bytes(), type=Contribution)
        except (OSError, msgspec.DecodeError):  # the ledger still has the exact number of bytes
            self.contribution = Contribution()
        self.fields: dict[str, Any] = dict.fromkeys(("peer_id", "run_id", "base_digest"))
        """The fields that `--json` prints."""
        self.fields.update(rounds_committed=0, bytes_sent={})
        self.ended: events.RunEnded | None = None
        self._made = 0
        """Tokens of updates that no round has counted yet."""
        self._sent_bytes = 0
        """Bytes sent since this start, by the node's last report."""

    def see(self, stamped: events.Stamped) -> None:
        match event := stamped.event:
            case events.NodeStarted():
                self.fields.update(peer_id=event.peer, run_id=event.run_id)
                self._sent_bytes = 0
            case events.Reachable():
                self.fields.update(reachable=event.how, relays=list(event.relays))
            case events.StateReady():
                self.fields.update(rounds_committed=event.round, base_digest=event.digest)
            case events.RoundEmpty():
                self.fields.update(rounds_committed=event.round)
            case events.RunEnded():
                self.ended = event
                self.fields.update(rounds_committed=event.round)
            case events.UpdateReady():
                self._made += event.tokens
            case events.UpdateLate(kept=False):
                self._made = 0
            case events.BytesOut():
                self.fields.update(bytes_sent=event.by_kind)
                total = sum(event.by_kind.values())
                self._add(bytes=total - self._sent_bytes)
                self._sent_bytes = total
            case events.RoundCommitted() | events.RoundRejected():
                self.fields.update(rounds_committed=event.round, base_digest=event.state_digest)
                if isinstance(event, events.RoundCommitted) and self.fields["peer_id"] in event.trained:
                    self._add(rounds=1, tokens=self._made)
                    self._made = 0
            case _:
                pass

    def _add(self, *, rounds: int = 0, tokens: int = 0, bytes: int = 0) -> None:
        now = self.contribution
        self.contribution = Contribution(
            rounds=now.rounds + rounds, tokens=now.tokens + tokens, bytes=now.bytes + bytes
        )
        with suppress(OSError, StateError):  # rounds may go on with a full disk
            replace_file(self._path, [msgspec.json.encode(self.contribution)])


def describe_saved_model(state: Path, round_number: int, exported: Path | None) -> str:
    """The place of the Shared Base after a peer has ended, if the peer had one."""
    if exported is None and not snapshot_rounds(state):
        return f"ended before there was a Shared Base in {state}"
    round_number = round_number or max(snapshot_rounds(state), default=0)  # a peer that only rested has told no round
    unexported = f"in {state}; `tapestry export {shell_word(state)} --out model` writes it for transformers"
    return f"Shared Base of round {round_number}: {exported or unexported}"
