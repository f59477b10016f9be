"""The rules in force at one peer. All code that judges or computes asks here; only rounds put others in force."""

from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.holdings import in_force_for, newest_of
from swarm.storage.documents import DocumentStore


class Rulebook:
    """The rules in force at one peer, and the documents that they come from."""

    def __init__(self, genesis: Run, shelf: DocumentStore) -> None:
        self.shelf = shelf
        """Amendments and revocations."""
        self.brings: tuple[bytes, ...] = ()
        """Documents that are in force here and on no record yet. The next value carries them."""
        self._genesis = genesis
        self._adopted: Run | None = None

    @property
    def run(self) -> Run:
        """The run under the rules in force. Before this peer has a head, these are the newest that it holds."""
        return self._adopted or self._genesis.under(newest_of(self._genesis.rules, self.shelf.held))

    def adopt(self, on_record: Rules, round_number: int, least_epoch: int = 0) -> bool:
        """Puts held documents in force that govern the open round, on top of the rules on record.

        Returns whether the rules have changed.
        """
        before = (self._adopted or self._genesis).rules.in_force
        rules, self.brings = in_force_for(on_record, self.shelf.held, round_number, least_epoch)
        self._adopted = self._genesis.under(rules)
        return rules.in_force != before
