"""Keeps the logs whose entries a restart has lost, and reads those of a release before 0.12 from its state folder.

Such releases keep no log, but they set the abandoned records aside, which have the documents in their order. A second
rollback may overwrite those records, and then only the documents' files remain. `swarm.compat.lost_decisions` compares
the result with the rules in force.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from swarm.chain.position import carried_documents, stored_digest
from swarm.chain.records import Record, Value, value_digest
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.log import Log
from swarm.compat.lost_decisions import FormerLog, LostDecision, find_lost
from swarm.compat.unordered_documents import guess_order
from swarm.errors import CharterError, ProtocolError
from swarm.net import wire
from swarm.storage.store import Store


class FormerLogs:
    """The logs that one node had before a restart, as far as the run has lost some of their entries."""

    def __init__(self, founding_rules: Rules) -> None:
        self._founding_rules = founding_rules
        self.logs: tuple[FormerLog, ...] = ()
        self._dismissed: set[str] = set()
        """The digests of the lost decisions whose files the user has deleted."""

    @property
    def digests(self) -> list[str]:
        """The digests of all their entries."""
        return [digest_of(data) for former in self.logs for data in former.documents]

    def lost(self, rules: Rules) -> list[LostDecision]:
        """Return the entries that these rules lack, unless the user has dismissed them. A withdrawal always stays."""
        lost = find_lost(self._founding_rules, self.logs, rules)
        return [entry for entry in lost if entry.withdrawal or digest_of(entry.data) not in self._dismissed]

    def add(self, logs: Iterable[FormerLog]) -> None:
        """Add logs that are not here yet."""
        self.logs = tuple(dict.fromkeys((*self.logs, *logs)))

    def keep(self, former: FormerLog, rules: Rules) -> None:
        """Add a log if these rules lack any of its entries."""
        if find_lost(self._founding_rules, [former], rules):
            self.add([former])

    def restore(self, log: Log, store: Store, files: Sequence[bytes]) -> Log:
        """If an earlier release has written the folder, return the log with what that had recorded before a rollback.

        The entries that are no longer valid are kept as lost ones.
        """
        is_from_earlier_release = not self._founding_rules.has_log and store.load_log() is None
        if not is_from_earlier_release or not (files or log.documents):
            return log

        former_logs = read_former_logs(self._founding_rules, store, files)
        for former in former_logs:
            if not former.is_guessed:
                log = log.extended(former.documents)
        for former in former_logs:
            self.keep(former, log.rules)
        return log

    def dismiss_deleted(self, saved_logs: Iterable[FormerLog], files: Iterable[bytes], rules: Rules) -> None:
        """Dismiss the lost entries of logs that were saved earlier, if their files are gone."""
        self._dismissed = {digest_of(lost.data) for lost in find_lost(self._founding_rules, saved_logs, rules)}
        for data in files if self._dismissed else ():
            with suppress(CharterError):
                self._dismissed.discard(digest_of(data))


def read_former_logs(founding_rules: Rules, store: Store, files: Sequence[bytes]) -> list[FormerLog]:
    """Return the logs of a folder's abandoned chains, and a guessed one for the documents that those do not explain."""
    chains, unplaced = _read_abandoned_chains(store)
    logs = [Log(founding_rules).extended(documents) for documents in chains]
    former_logs = [FormerLog(documents=log.documents) for log in logs if log.documents]
    if store.load_restarts() is None:
        return former_logs

    proven = {digest for log in logs for digest in log.digests}
    candidates = list(dict.fromkeys((*(data for log in logs for data in log.documents), *unplaced, *files)))
    guessed = Log(founding_rules).extended(guess_order(founding_rules, candidates))
    if any(digest_of(data) not in proven for data in guessed.documents):
        former_logs.append(FormerLog(documents=guessed.documents, is_guessed=True))
    return former_logs


def _read_abandoned_chains(store: Store) -> tuple[list[list[bytes]], list[bytes]]:
    """Return each abandoned chain's documents from round 1 on, and the documents of records that follow no known one.

    The votes need no second check, because a record is verified before it is saved, and each document is signed.
    """
    chains: list[list[bytes]] = []
    unplaced: list[bytes] = []
    current = unplaced
    previous_digest: bytes | None = None
    for data in store.load_aside_records():
        try:
            encoded = wire.decode(data, Record).value
            value = wire.decode(encoded, Value)
        except ProtocolError:
            continue  # This one was set aside because it is damaged.

        if value.previous != previous_digest:
            current = unplaced
            if value.previous == stored_digest(store.load_record, value.round - 1):
                with suppress(ProtocolError):
                    current = carried_documents(store.load_record, value.round - 1)
                    chains.append(current)
        current.extend(value.documents)
        previous_digest = value_digest(encoded)
    return chains, unplaced
