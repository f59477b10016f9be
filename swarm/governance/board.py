"""The open proposals and invitations of a run, as one node or one command knows them.

They are a set of signed statements, so two nodes agree by sending each other what is missing. A statement goes when it
expires, when it is in force, or when another amendment has taken its epoch. Nothing here changes a rule: the last
signer delivers the documents as those of a file, and peers judge them by their signatures.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from swarm.charter import proposal
from swarm.charter.checks import check_name, fold_name
from swarm.charter.cosigning import Signature, is_canonical_hex
from swarm.charter.epochs import Rules
from swarm.charter.passport import CLOCK_SKEW_S
from swarm.charter.restart import SignedRestart
from swarm.charter.rules import is_jurisdiction
from swarm.clock import WallClock
from swarm.errors import CharterError, ProtocolError, StateError
from swarm.governance.invitations import DECLINED, UNKNOWN, USED, VALID_S, admission_amendment, read_reply
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

BOARD_NAME = "proposals"
MAX_OPEN_PER_MEMBER = 16
MAX_STATEMENT_BYTES = 256 * wire.KIB
MAX_BYTES = wire.MAX_CONTROL_BYTES // 4
MAX_STATEMENTS = 16_384
_ASK_LIMIT_S = 10.0

Statement = wire.Proposed | wire.Endorsed | wire.Invited | wire.Reply
S = TypeVar("S", bound=Statement)


@dataclass(frozen=True)
class OpenProposal:
    id: str
    documents: tuple[proposal.Document, ...]
    """Without signatures."""
    signers: frozenset[PeerId] = frozenset()


class Board:
    def __init__(self, now: Callable[[], tuple[Rules, int]], wall_clock: WallClock, path: Path | None = None) -> None:
        """`now` gives the newest rules, and the term of the next restart. `path` keeps the statements."""
        self.now, self._wall_clock, self._path = now, wall_clock, path
        self._held: dict[bytes, tuple[wire.Sealed, Statement]] = {}
        """In the order of arrival, so a statement follows the one that it refers to."""
        with suppress(ProtocolError):  # other nodes make up for a damaged file
            self.take(wire.decode((path and read_file(path)) or b"", tuple[wire.Sealed, ...]))

    def take(self, statements: Sequence[wire.Sealed] = ()) -> None:
        """Keeps the valid ones, and forgets all that is settled."""
        if not (statements or self._held):
            return
        before, self._held = self._held, {}
        admission = _Admission(*self.now(), self._wall_clock())
        new = {_id_of(each): each for each in statements[:MAX_STATEMENTS] if len(each.payload) <= MAX_STATEMENT_BYTES}
        for name, sealed in (dict.fromkeys(before) | new).items():
            with suppress(ProtocolError, CharterError):
                entry = before[name] if sealed is None or name in before else (sealed, _read(sealed))
                if admission.admits(*entry):
                    self._held[name] = entry
        if self._path is not None and self._held.keys() != before.keys():
            with suppress(StateError):  # the rounds report a full disk
                replace_file(self._path, [serialization.to_msgpack(self._beyond(()))])

    def answer(self, request: wire.ShareProposals, documents: int) -> wire.ProposalsAre:
        self.take(request.statements)
        return wire.ProposalsAre(tuple(self._held), self._beyond(request.known), documents)

    async def exchange(self, caller: Caller, peer: PeerId) -> wire.ProposalsAre | None:
        """Gets a node's statements, and gives it those that it lacks. Returns its last answer."""

        async def share(statements: tuple[wire.Sealed, ...]) -> wire.ProposalsAre | None:
            request = wire.ShareProposals(tuple(self._held), statements)
            answer = await caller.try_ask(peer, request, wire.ProposalsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
            self.take(answer.statements if answer else ())
            return answer

        answer = await share(())
        return await share(lacking) if answer and (lacking := self._beyond(answer.known)) else answer

    async def publish(self, sealed: wire.Sealed, caller: Caller, peers: Iterable[PeerId]) -> list[PeerId]:
        """Returns those of the peers that hold the statement now."""
        self.take([sealed])
        answers = {peer: await self.exchange(caller, peer) for peer in peers}
        return [peer for peer, answer in answers.items() if answer and _id_of(sealed) in answer.known]

    def answer_invitee(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal:
        """Raises ProtocolError for a forged reply."""
        ticket, key = read_reply(request.reply).ticket, request.reply.author
        self.take([request.reply])
        found = next((each for each in self.invitations() if each[0].ticket == ticket), None)
        if found is None or found[1] != key:
            return UNKNOWN if found is None else USED
        if found[2] == "declined":
            return DECLINED
        rules, signers = self.now()[0], frozenset[PeerId]()
        with suppress(CharterError):
            signers = self._signers(_admitting(rules, found[0], key).id)
        voters = rules.voters
        members = (each for each in rules.charter.members if each.key in voters)
        return wire.Signing(tuple((each.name, "signed" if each.key in signers else "here") for each in members))

    def invitations(self) -> list[tuple[wire.Invited, PeerId, wire.SigningStatus]]:
        """Each with the key of its member, which is empty until that has come."""
        replies: dict[PeerId, tuple[PeerId, wire.SigningStatus]] = {}
        for key, reply in sorted(self._all(wire.Reply), key=lambda each: each[1].declines):  # declining is final
            replies[reply.ticket] = key, "declined" if reply.declines else "here"
        return [(each, *replies.get(each.ticket, (PeerId(""), "invited"))) for _, each in self._all(wire.Invited)]

    def proposals(self, head: int = 0) -> list[OpenProposal]:
        """The oldest first. An invited member that has come is one, also before anybody has signed."""
        found = {each.id: each for each in (_parsed(posted.documents)[0] for _, posted in self._all(wire.Proposed))}
        for invited, key, status in self.invitations():
            if status == "here":
                with suppress(CharterError):
                    found.setdefault((each := _admitting(self.now()[0], invited, key)).id, each)
        still_open: list[OpenProposal] = []
        for name, each in found.items():
            first = each.documents[0]
            if isinstance(first, SignedRestart) and not first.restart.undoes and head > first.restart.round:
                continue  # it would recover a run that has gone on by itself
            still_open.append(OpenProposal(name, each.documents, self._signers(name)))
        return still_open

    def with_signatures(self, documents: Sequence[proposal.Document]) -> list[proposal.Document]:
        """The documents with their own valid signatures, and with all that are known here."""
        name, rules = id_of(documents), self.now()[0]
        found = [list(each.signatures) for each in documents]
        for _, posted in self._all(wire.Proposed):
            known, signed = _parsed(posted.documents)
            for signatures, document in zip(found, signed if known.id == name else (), strict=False):
                signatures += document.signatures
        for key, endorsed in self._all(wire.Endorsed):
            if endorsed.proposal == name:
                for signatures, digits in zip(found, endorsed.signatures, strict=False):
                    signatures.append(Signature(key=key, signature=digits))
        return [
            proposal.with_valid_signatures(document, signatures, proposal.eligible_signers(document, rules))
            for document, signatures in zip(documents, found, strict=True)
        ]

    def statement_for(self, signed: Sequence[proposal.Document], key: Identity) -> wire.Sealed:
        """The shortest statement that passes on the signatures under these documents, which `key` has signed."""
        name = id_of(signed)
        known = self._signers(name)
        if known and {each.key for each in signed[0].signatures} <= {*known, key.peer_id}:
            own = (each.signature for document in signed for each in document.signatures if each.key == key.peer_id)
            return wire.seal(key, wire.Endorsed(name, tuple(own)))
        return wire.seal(key, wire.Proposed(b"".join(map(proposal.encode, signed)), int(self._wall_clock()) + VALID_S))

    def _signers(self, name: str) -> frozenset[PeerId]:
        """For screens, so an endorsement counts by its seal alone."""
        posted = (_parsed(each.documents)[0] for _, each in self._all(wire.Proposed))
        endorsers = frozenset(key for key, each in self._all(wire.Endorsed) if each.proposal == name)
        return endorsers.union(*(each.signers for each in posted if each.id == name))

    def _all(self, kind: type[S]) -> list[tuple[PeerId, S]]:
        return [(sealed.author, each) for sealed, each in self._held.values() if isinstance(each, kind)]

    def _beyond(self, known: Collection[bytes]) -> tuple[wire.Sealed, ...]:
        theirs = set(known)
        return tuple(sealed for name, (sealed, _) in self._held.items() if name not in theirs)


class _Admission:
    """Judges statements in their order. One member can fill only its own share, and a stranger nothing."""

    def __init__(self, rules: Rules, term: int, now_s: float) -> None:
        self._rules, self._term, self._now_s, self._voters = rules, term, now_s, rules.voters
        self._authors = self._voters.union(rules.charter.founders.keys)
        self._opened: list[PeerId] = []
        self._documents: dict[str, int] = {}
        self._users: dict[PeerId, PeerId] = {}
        """For each ticket, the key that has used it."""
        self._said: set[object] = set()
        self._bytes = 0

    def admits(self, sealed: wire.Sealed, statement: Statement) -> bool:
        """Raises CharterError for documents that break a rule."""
        size = max(len(sealed.payload), MAX_BYTES // MAX_STATEMENTS)
        is_admitted = self._bytes + size <= MAX_BYTES and self._is_wanted(sealed.author, statement)
        self._bytes += size * is_admitted
        return is_admitted

    def _is_wanted(self, author: PeerId, statement: Statement) -> bool:
        rules = self._rules
        match statement:
            case wire.Reply(ticket=ticket):
                if self._users.get(ticket) not in ("", author):
                    return False
                self._users[ticket] = author
                return self._is_first((ticket, statement.declines))
            case wire.Endorsed(name, signatures):
                is_whole = len(signatures) == self._documents.get(name) and all(map(is_canonical_hex, signatures))
                return is_whole and author in self._authors and self._is_first((name, author))
            case _ if author not in self._authors or self._opened.count(author) >= MAX_OPEN_PER_MEMBER:
                return False
            case _ if not self._now_s < statement.expires <= self._now_s + VALID_S + CLOCK_SKEW_S:
                return False
            case wire.Invited():
                # A member that has left keeps its entry, so its first invitation does not come back to life.
                there = (each for each in rules.charter.members if fold_name(each.name) == fold_name(statement.name))
                if statement.run_id != rules.run_id or author not in self._voters:
                    return False
                if any(each.key != statement.replaces for each in there):
                    return False
                self._users.setdefault(statement.ticket, PeerId(""))
            case wire.Proposed():
                found, _ = _parsed(statement.documents)
                if author not in found.signers & proposal.eligible_signers(found.documents[0], rules):
                    return False
                if not _is_open(statement.documents, rules, self._term):
                    return False
                self._documents[found.id] = len(found.documents)
        self._opened.append(author)
        return True

    def _is_first(self, what: object) -> bool:
        is_first = what not in self._said
        self._said.add(what)
        return is_first


def id_of(documents: Sequence[proposal.Document]) -> str:
    """Names a proposal, whatever signatures it has."""
    return hashlib.sha256(b"".join(proposal.encode(replace(each, signatures=())) for each in documents)).hexdigest()


def _id_of(sealed: wire.Sealed) -> bytes:
    return hashlib.sha256(wire.encode_sealed(sealed)).digest()[:16]


def _read(sealed: wire.Sealed) -> Statement:
    statement: Statement = wire.decode(sealed.payload, Statement)
    if isinstance(statement, wire.Invited):
        check_name("a member's name", statement.name)
        if not is_jurisdiction(statement.country):
            raise ProtocolError("an invitation without a country")
    return read_reply(sealed) if isinstance(statement, wire.Reply) else wire.unseal(sealed, type(statement))


@lru_cache(64)
def _parsed(data: bytes) -> tuple[OpenProposal, list[proposal.Document]]:
    documents = proposal.decode(data)
    claimed = documents[0].signatures
    valid = proposal.with_valid_signatures(documents[0], claimed, {each.key for each in claimed}).signatures
    bare = tuple(replace(each, signatures=()) for each in documents)
    return OpenProposal(id_of(bare), bare, frozenset(each.key for each in valid)), documents


@lru_cache(64)
def _is_open(data: bytes, rules: Rules, term: int) -> bool:
    return proposal.is_open(_parsed(data)[1], rules, term)


@lru_cache(64)
def _admitting(rules: Rules, invited: wire.Invited, key: PeerId) -> OpenProposal:
    documents = (admission_amendment(rules, invited.name, invited.country, key),)
    return OpenProposal(id_of(documents), documents)
