"""Deletes a peer's files that have seen withdrawn data when its run retrains, and lists the user's own copies.

A peer deletes only what it wrote for its own use and will never read again (`Store.abandoned_files`). Records stay, as
evidence. Exports, builds and local parameters belong to the user, so they are only listed.

The work has two steps, between which `chain_switch.py` replaces the stored chain:

  1. `plan` saves the files' names. The peer has the verified state of the new chain by then, but has written nothing of
     it after the fork, so none of the names can be that of a file which the run continues from.
  2. `carry_out` deletes these files, and then the plan. It also runs at every start, which completes the work after a
     crash. It does nothing for as long as the peer is still on the old chain.
"""

from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.chain.position import last_round, stored_digest, stored_position, stored_state_digest
from swarm.chain.run import Run
from swarm.charter.restart import Restart
from swarm.charter.revocation import Revocation
from swarm.errors import StateError
from swarm.node.lifecycle.export_log import read_exports
from swarm.storage.local_folder import LOCAL_MODEL, local_folder
from swarm.storage.shared_base import exports, final_models
from swarm.storage.store import Store
from swarm.text.escaping import printable
from swarm.versioning import serialization


class CleanupPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `STATE/cleanup.json`."""

    fork_round: int
    """The last round that the old and the new chain share."""
    abandoned_record: str
    """The hex digest of the old chain's next record, or empty if this peer has none."""
    first_affected: int
    """The old chain's first round whose model has seen withdrawn data, or may have."""
    has_held_affected_base: bool
    files: tuple[str, ...]


@dataclass
class Cleanup:
    """The cleanup of one peer's store."""

    run: Run
    store: Store
    sink: events.Sink
    state: Path | None = None
    """The state folder, if the store has one."""
    _unsaved: CleanupPlan | None = field(default=None, init=False)
    """A plan for which the disk had no room. That must not prevent the deletion, which makes room."""

    async def plan(self, fork_round: int, restarts: Sequence[Restart], withdrawals: Collection[Revocation]) -> bool:
        """Note the files to delete if leaving the stored chain undoes withdrawn data, and return whether it does.

        Args:
            restarts: The founders' restarts that this peer is following.
            withdrawals: All withdrawals that it knows, on either chain.
        """
        store = self.store
        stored_rounds = last_round(lambda number: store.load_record(number) is not None)
        first_rounds = _signed_first_rounds(restarts, withdrawals)
        # A peer that was offline may hear only of a later restart, which does not mention the retraining.
        first_rounds += self._undone_first_rounds(fork_round, stored_rounds, withdrawals)
        if not first_rounds:
            return False

        first_affected = max(fork_round + 1, min(first_rounds))
        earlier = self._due_plan()
        left_over = () if earlier is None else earlier.files
        plan = CleanupPlan(
            fork_round=fork_round,
            abandoned_record=self._record_after(fork_round),
            first_affected=first_affected,
            has_held_affected_base=stored_rounds >= first_affected,
            files=tuple(sorted({*left_over, *store.abandoned_files(fork_round)})),
        )
        self._unsaved = plan
        with self.warning_of_errors():
            await store.save_cleanup(serialization.to_json(plan))
            self._unsaved = None
        return True

    async def carry_out(self) -> bool:
        """If this peer has left a plan's chain, delete its files, tell the user what remains, and return True."""
        plan = self._due_plan()
        if plan is None:
            return False

        failures: dict[str, StateError] = {}
        for name in plan.files:
            try:
                await self.store.remove_abandoned(name)
            except StateError as error:
                failures[name] = error

        # The report comes before the plan is dropped, so that a crash can only repeat it.
        self._report(plan, list(failures.values()))
        self._unsaved = None
        with self.warning_of_errors():
            if failures:
                await self.store.save_cleanup(serialization.to_json(replace(plan, files=tuple(failures))))
            else:
                self.store.drop_cleanup()
        return True

    @contextmanager
    def warning_of_errors(self) -> Generator[None]:
        """Turn an error of the disk into a warning, because the rounds do not depend on a cleanup."""
        try:
            yield
        except (StateError, OSError) as error:
            self._warn(f"files that have seen withdrawn data may remain: {error}")

    def _undone_first_rounds(
        self, fork_round: int, stored_rounds: int, withdrawals: Collection[Revocation]
    ) -> list[int]:
        """Return the first round of each withdrawal whose data the stored chain has counted only after the fork."""
        first_rounds: list[int] = []
        for revocation in withdrawals:
            assert revocation.data is not None, "it is a withdrawal"
            first_round = revocation.data.first_round
            if first_round <= fork_round:
                continue
            # A chain that has the statement this early was retrained already, so it has never counted the data.
            position = stored_position(self.run, self.store.load_record, min(first_round, stored_rounds))
            if position is None or revocation not in position.rules.revoked.withdrawals:
                first_rounds.append(first_round)
        return first_rounds

    def _record_after(self, fork_round: int) -> str:
        return (stored_digest(self.store.load_record, fork_round + 1) or b"").hex()

    def _due_plan(self) -> CleanupPlan | None:
        """Return the plan, unless this peer is still on the chain whose files it names."""
        plan = self._unsaved or self._load_plan()
        if plan is None:
            return None
        is_on_old_chain = plan.abandoned_record and plan.abandoned_record == self._record_after(plan.fork_round)
        return None if is_on_old_chain else plan

    def _load_plan(self) -> CleanupPlan | None:
        data = self.store.load_cleanup()
        try:
            return None if data is None else msgspec.json.decode(data, type=CleanupPlan)
        except msgspec.DecodeError, UnicodeDecodeError:
            self._warn("cleanup.json in the state folder is damaged: delete it, and snapshots/*.damaged too")
            return None

    def _report(self, plan: CleanupPlan, failures: Sequence[StateError]) -> None:
        for error in failures:
            self._warn(f"a file that may have seen withdrawn data remains until the next start: {error}")
        if not failures:
            text = f"this peer has deleted its checkpoints after round {plan.fork_round}, because of withdrawn data"
            self.sink(events.Note(text=text))

        for path in self._affected_exports(plan):
            self._warn(f"this export or build depends on withdrawn data, and is yours to delete: {path}")
        if self.state is not None and plan.has_held_affected_base:
            for path in _models_in(self.state):
                self._warn(f"this may depend on withdrawn data, and is not deleted now: {path}")
        text = (
            f"all models from round {plan.first_affected} on that were made before the retraining depend on that data, "
            "so look for other copies too, such as backups, exit bundles and exports on other machines"
        )
        self.sink(events.Note(text=text))

    def _affected_exports(self, plan: CleanupPlan) -> list[str]:
        def is_affected(round_number: int, state_digest: str) -> bool:
            on_this_chain = stored_state_digest(self.run, self.store.load_record, round_number) or b""
            return round_number >= plan.first_affected and state_digest != on_this_chain.hex()

        logged = read_exports(self.run.id)
        return [entry.path for entry in logged if any(is_affected(*base) for base in entry.bases)]

    def _warn(self, text: str) -> None:
        self.sink(events.Note(text=printable(text), is_warning=True))


def _signed_first_rounds(restarts: Sequence[Restart], withdrawals: Collection[Revocation]) -> list[int]:
    """Return the first round of each withdrawal that the founders have signed a retraining for."""
    stated = {entry.data.id: entry.data.first_round for entry in withdrawals if entry.data is not None}
    first_rounds: list[int] = []
    for restart in restarts:
        if restart.retraining is not None:
            first_rounds += [stated.get(data_id, restart.round + 1) for data_id in restart.retraining.withdrawals]
    return first_rounds


def _models_in(state: Path) -> list[Path]:
    """Return the folders with weights in a state folder that are there for the user, and not for the peer."""
    local_folders = [folder for folder in (state / LOCAL_MODEL, local_folder(state)) if folder.exists()]
    return [*final_models(state), *exports(state), *local_folders]
