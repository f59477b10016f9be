"""The product's document stores and rulebooks, joined up as in a server and in a peer, but without a network.

A record here has real documents and links, but neither a roster nor votes, because nothing that reads the log from a
stored chain looks at those.
"""

from dataclasses import dataclass
from functools import lru_cache

from swarm.chain.records import Record, Value, value_digest
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules, RulesId, apply_record_documents
from swarm.charter.log import Log
from swarm.net import wire
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.rulebook import RoundRules, Rulebook
from tests.unit.governance.histories.caching import CACHED
from tests.unit.governance.histories.translation import RUN, id_of, identity_of, passport_of


@dataclass(frozen=True)
class Chain:
    """The run's records, and the rules after each of them."""

    records: tuple[bytes, ...] = ()
    rules: tuple[Rules, ...] = (RUN.rules,)
    listed: tuple[str, ...] = ()
    """The documents that a restart lists, until its first record is committed."""

    @property
    def head(self) -> int:
        return len(self.records)

    def load_record(self, round_number: int) -> bytes | None:
        return self.records[round_number - 1] if round_number <= self.head else None

    def with_record(self, documents: tuple[bytes, ...]) -> Chain:
        rules = apply_record_documents(self.rules[-1], documents, self.head + 1)
        value = Value(
            run_id=RUN.id,
            epoch=rules.epoch,
            round=self.head + 1,
            previous=value_digest(self.records[-1]) if self.records else b"",
            base_digest=b"",
            roster=wire.Sealed(id_of("leader"), b"", bytes(64)),
            weights=(),
            chunk_digests=(),
            contributors=(),
            state_digest=b"",
            documents=documents,
            amended_in=self.rules[-1].since,
        )
        record = wire.encode(Record(wire.encode(value), ()))
        return Chain((*self.records, record), (*self.rules, rules))

    def restarted(self, round_number: int, listed: tuple[str, ...]) -> Chain:
        return Chain(self.records[:round_number], self.rules[: round_number + 1], listed)


def sign_head(log: Log, member: str, member_key: str) -> wire.Sealed:
    """Return the head of a log, signed by a peer that this key has admitted."""
    return _sign_head(len(log.documents), log.rules.in_force, member, member_key)


@lru_cache(CACHED)
def _sign_head(length: int, rules: RulesId, member: str, member_key: str) -> wire.Sealed:
    peer = f"peer of {member}"
    passport = passports.encode(passport_of(member, member_key, peer))
    return wire.seal(identity_of(peer), wire.LogHead(RUN.id, length, rules, passport))


class Server:
    """A node that gets no records."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.documents = DocumentStore(RUN.rules, self.store)

    def answer(self) -> wire.DocumentsAre:
        return wire.DocumentsAre(self.documents.held, self.documents.heads)

    async def receive(self, message: wire.DocumentsAre) -> None:
        self.documents.take(message.documents, message.heads)
        await self.documents.save()

    def start_again(self) -> None:
        """Forget everything that is not in the state folder."""
        self.documents = DocumentStore(RUN.rules, self.store)
        self.documents.load()


class Peer(Server):
    """A member's peer, whose chain may be behind the run's."""

    def __init__(self, member: str) -> None:
        super().__init__()
        self.member = member
        self.chain = Chain()
        self.rulebook = Rulebook(RUN, self.documents)
        self._update_rulebook()

    async def receive(self, message: wire.DocumentsAre) -> None:
        self.rulebook.take(message.documents, message.heads)
        self._update_rulebook()
        await self.documents.save()

    async def store_records(self, chain: Chain) -> None:
        """Make the state folder hold this chain. The log is saved first, because it must outlast undone records."""
        await self.documents.save()
        for round_number in range(chain.head + 1, self.chain.head + 1):
            self.store.set_aside_record(round_number)
        await self.store.save_records(1, chain.records)
        self.chain = chain

    def follow_records(self) -> None:
        self.documents.follow_records(self.store.load_record, self.chain.rules[-1])
        self._update_rulebook()

    def start_again(self) -> None:
        super().start_again()
        self.rulebook = Rulebook(RUN, self.documents)
        self._update_rulebook()

    def _update_rulebook(self) -> None:
        self.rulebook.update(RoundRules(self.chain.rules[-1], self.chain.head + 1, listed=self.chain.listed))
