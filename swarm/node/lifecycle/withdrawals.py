"""Keeps a node from sending anything that was made from withdrawn data.

The node never sees the data, but it knows the names and digests of the data sets in use. If the built-in trainer reads
them, the supervisor restarts the peer without the withdrawn files (`peers.running.withdrawals`), and this module only
closes the gate meanwhile. A user's own loop or a cluster's job reads its text by itself, so its node ends instead.

The gate also stays closed while the member has signed a withdrawal of which this state folder knows nothing.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.charter.epochs import Rules
from swarm.charter.withdrawal import Withdrawal, describe_data
from swarm.errors import PolicyError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.config import NodeConfig
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.sessions import read_sessions
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY, WithdrawnList, find_unanswered
from swarm.storage.disk import read_file, replace_file
from swarm.text.escaping import shell_word

_POLL_INTERVAL_S = 0.25
_NOTED_FILE = "withdrawn.noted"
"""This file has the ids of the withdrawals that the ledger lists, one on each line."""


class WithdrawalGuard:
    """Compares one node's data with the withdrawals in its state folder, and with its member's signed statements."""

    def __init__(self, config: NodeConfig, current_rules: Callable[[], Rules]) -> None:
        self._state = Path(config.state)
        self._data = config.data
        self._held_out_data = config.held_out_data
        self._current_rules = current_rules
        self._list = WithdrawnList(self._state)
        self._known_at_start = self._list.read()
        self._member = ""
        self._peer: PeerId | None = None
        self._names_by_artefact: dict[str, str] = {}
        """The session's data sets, by the ids under which a signed statement would list them."""

    @property
    def is_text_unread(self) -> bool:
        """Whether a loop or a job reads the text, so that this peer knows it only by its name."""
        return any(not dataset.digest for dataset in self._data)

    def check_unread_text(self) -> None:
        """Raise `PolicyError` if the policy of a loop or a job names a withdrawn data set."""
        unread_names = [dataset.name for dataset in (*self._data, *self._held_out_data) if not dataset.digest]
        for name in unread_names:
            if any(withdrawn.is_in(name, "") for withdrawn in self._list.read()):
                raise PolicyError(
                    f"the data set {name!r} is withdrawn, and your script or cluster job reads its text by itself. "
                    "Stop it, remove the text from it and the data set from the policy, and start it again without its "
                    "own checkpoints, whose optimizer state has seen the text",
                    Reason.DATA_WITHDRAWN,
                )

    def note_in_ledger(self, ledger: Ledger) -> None:
        """Write an entry for each new withdrawal. Call this before the session is recorded.

        The command that withdraws data leaves this to the node, because it may be given a backup of the folder.
        """
        path = self._state / _NOTED_FILE
        noted_ids = (read_file(path) or b"").split()
        all_ids = dict.fromkeys(withdrawn.id.encode() for withdrawn in self._known_at_start)
        new_ids = [withdrawal_id for withdrawal_id in all_ids if withdrawal_id not in noted_ids]
        for withdrawal_id in new_ids:
            ledger.note(withdrawal_id, f"{WITHDRAWAL_ENTRY}{withdrawal_id.decode()}")
        if new_ids:
            replace_file(path, [b"\n".join(all_ids)])

    def begin(self, member: str, peer: PeerId, sink: events.Sink) -> None:
        """Note the session that has just been recorded, and warn of withdrawals that this peer cannot enforce."""
        self._member = member
        self._peer = peer
        session = read_sessions(self._state)[-1]
        self._names_by_artefact = {artefact.artifact_id: artefact.source for artefact in session.data}

        objection = self._objection_from_statements()
        if objection:
            sink(events.Note(text=f"this peer sends no updates: {objection}", is_warning=True))
        elif self._known_at_start and self.is_text_unread:
            text = "data was withdrawn here, and this peer cannot see what your script or job reads: keep it out there"
            sink(events.Note(text=text, is_warning=True))

    def objection(self) -> str:
        """Return why nothing that was made in this session may leave, or "" if it may. Raises `StateError`."""
        for withdrawn in self._list.read():
            if withdrawn in self._known_at_start:
                continue  # the data was selected without it
            datasets = (*self._data, *self._held_out_data)
            if any(withdrawn.may_be_in(dataset.name, dataset.digest) for dataset in datasets):
                return "it was made from data that has been withdrawn"
        return self._objection_from_statements()

    def _objection_from_statements(self) -> str:
        """Return what the operator has to do about withdrawals that this folder has missed, or "" if there are none."""
        statements = self._own_statements()
        # A folder that was restored from a backup has lost its list, but still gives its data sets the same ids.
        for statement in statements:
            for artefact in sorted(self._names_by_artefact.keys() & statement.artefacts):
                name = self._names_by_artefact[artefact]
                if statement.kind == "dataset":
                    # The statement also lists other data sets that had a copy of some of its files.
                    return (
                        f"the run's records say that {name!r} is withdrawn, or has files of a withdrawn data set: "
                        f"type `{self._command(name)}`, or the same with those files"
                    )
                return (
                    f"the run's records say that a {statement.kind} in {name!r} is withdrawn, and not which: type "
                    f"`{self._command(statement.kind.upper())}` with its path"
                )

        # A supervisor restarts the peer after an answer, which drops all that was made from the earlier files.
        has_supervisor = any(dataset.digest for dataset in self._data)
        answers = self._known_at_start if has_supervisor else self._list.read()
        unanswered = find_unanswered(statements, answers, self._peer)
        if not unanswered:
            return ""
        return (
            f"{self._member} has withdrawn {describe_data(unanswered[0])}, and this state folder does not know what it "
            f"contains. If this peer has any of it, type `{self._command('NAME')}`. Then, or if it has none, type "
            f"`tapestry audit acknowledge --state {shell_word(self._state)}`"
        )

    def _own_statements(self) -> list[Withdrawal]:
        statements = [revocation.data for revocation in self._current_rules().revoked.withdrawals]
        return [statement for statement in statements if statement is not None and statement.member == self._member]

    async def end_on_withdrawal(self) -> NoReturn:
        """Wait until text that a loop or a job reads is withdrawn, and then raise `PolicyError`."""
        while True:
            self.check_unread_text()
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _command(self, name: str) -> str:
        return f"tapestry audit withdraw {shell_word(name)} --state {shell_word(self._state)}"
