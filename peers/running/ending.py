"""Says how to give or to get the final model once a run has finished, and keeps that for `status` and `export`."""

from contextlib import suppress
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.position import stored_position
from swarm.chain.run import Run
from swarm.charter import files
from swarm.errors import StateError
from swarm.governance.wording import describe_missed_finish
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.disk import read_file, replace_file
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from swarm.sync.folder import last_record

_FILE_NAME = "ending.json"


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """How a run has finished for one peer."""

    last_round: int
    """The run's last round."""
    own_round: int
    """The round that this peer has, which is an earlier one if it has missed the finish."""
    advice: str
    is_missed: bool = False
    """Whether the run has finished without this peer. After a retraining, that may be in the peer's own round."""

    @property
    def has_final_model(self) -> bool:
        return self.own_round == self.last_round and not self.is_missed


def ending_of(ended: events.RunEnded, stay_command: str) -> Ending | None:
    """Return the ending that an event reports, or None if its peer has stopped for another reason than the finish.

    Args:
        stay_command: The command with which this peer would give its model to others, or "" to suggest none.
    """
    if ended.is_final:
        advice = stay_command and f"to give the final model to members that were off at the finish: {stay_command}"
        return Ending(last_round=ended.round, own_round=ended.round, advice=advice)
    if not ended.missed_round:
        return None
    advice = describe_missed_finish(ended.missed_round, ended.finished_members, "start this peer again")
    return Ending(last_round=ended.missed_round, own_round=ended.round, advice=advice, is_missed=True)


def members_to_wait_for(state: Path, own_id: str) -> list[str]:
    """Return the members that had no peer in a finished run's last round, and that no server gives the model to.

    A peer that has missed that round itself waits for nobody, since it has the model from one that waits.
    """
    store = DiskStore(state, read_only=True)
    run = Run(files.read(state / CHARTER_NAME).charter)
    # A lone founder's server keeps the model, whereas a consortium's keeps none.
    if len(run.charter.members) < 2:
        return []
    last_round = last_record(state)
    roster = Archive(run, store).roster(last_round)
    position = stored_position(run, store.load_record, last_round)
    if roster is None or position is None:
        return []
    if all(participant.peer != own_id for participant in roster.participants):
        return []

    rules = position.rules
    present = {participant.member for participant in roster.participants}
    members = [member for member in rules.charter.members if not rules.revoked.has_member(member)]
    return [member.name for member in members if member.name not in present]


def save_ending(state: Path, ending: Ending) -> None:
    with suppress(StateError):  # The screen shows it too.
        replace_file(state / _FILE_NAME, [msgspec.json.encode(ending)])


def read_ending(state: Path) -> Ending | None:
    """Return the saved ending, or None if there is none, or if the peer has since gone on or been rolled back."""
    with suppress(StateError, OSError, msgspec.DecodeError):
        ending = msgspec.json.decode(read_file(state / _FILE_NAME) or b"", type=Ending)
        if ending.own_round == last_record(state):
            return ending
    return None
