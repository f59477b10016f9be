"""Keeps a run's open proposals and invitations, as one node or one command knows them.

A *proposal* is a change that needs the signatures of several members or founders. It consists of *documents*, which are
amendments, revocations or a restart. The *board* lets the signers pass it around through the run's nodes. It is a set
of signed *statements* of four kinds:

    Proposed    the documents of a proposal, with the signatures so far
    Endorsed    one more signer's signatures for a proposal that is already on the board
    Invited     a member's invitation to a new member, identified by its *ticket* (`invitations.py`)
    Reply       the invited member's answer

Two nodes agree simply by sending each other the statements that are missing. A statement is dropped when it expires,
when its change is in force, or when another amendment has taken its epoch, the version of the rules that it was for.

Nothing here changes a rule. The last signer delivers the documents just as it would those from a file, and the peers
judge them by their signatures alone.
"""

import hashlib
from collections import Counter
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
    """A change that is waiting for more signatures."""

    id: str
    documents: tuple[proposal.Document, ...]
    """The proposed documents, without signatures."""
    signers: frozenset[PeerId] = frozenset()


class Board:
    """A set of signed statements about proposals and invitations."""

    def __init__(self, now: Callable[[], tuple[Rules, int]], wall_clock: WallClock, path: Path | None = None) -> None:
        """Create a board, and load its stored statements.

        Args:
            now: returns the newest rules, and the term (the sequence number) that the next restart must have.
            path: the file in which the statements are stored. Without one, they are only kept in memory.
        """
        self.rules_and_term = now
        self._wall_clock = wall_clock
        self._path = path
        self._statements: dict[bytes, tuple[wire.Sealed, Statement]] = {}
        """The statements by id, in the order of their arrival, so each comes after the one that it refers to."""
        with suppress(ProtocolError):  # if the file is damaged, other nodes supply its statements again
            stored = read_file(path) if path else None
            self.merge(wire.decode(stored or b"", tuple[wire.Sealed, ...]))

    def merge(self, statements: Sequence[wire.Sealed] = ()) -> None:
        """Add those of the statements that are valid, and drop all that are settled or have expired."""
        if not (statements or self._statements):
            return
        previous = self._statements
        self._statements = {}
        rules, term = self.rules_and_term()
        admission = _Admission(rules, term, self._wall_clock())

        # The old statements are judged again, and first, so that new ones cannot crowd them out.
        for statement_id, (sealed, statement) in previous.items():
            with suppress(ProtocolError, CharterError):
                if admission.admits(sealed, statement):
                    self._statements[statement_id] = (sealed, statement)

        within_limits = [sealed for sealed in statements[:MAX_STATEMENTS] if len(sealed.payload) <= MAX_STATEMENT_BYTES]
        received = {_statement_id(sealed): sealed for sealed in within_limits}
        for statement_id, sealed in received.items():
            if statement_id in previous:
                continue
            with suppress(ProtocolError, CharterError):
                statement = _read_statement(sealed)
                if admission.admits(sealed, statement):
                    self._statements[statement_id] = (sealed, statement)

        if self._path is not None and self._statements.keys() != previous.keys():
            with suppress(StateError):  # the rounds report a full disk
                replace_file(self._path, [serialization.to_msgpack(self._statements_except(()))])

    def answer(self, request: wire.ShareProposals, documents: int) -> wire.ProposalsAre:
        """Accept another node's statements, and answer with those that it lacks.

        `documents` is the number of amendments and revocations that this node has, which the answer only reports.
        """
        self.merge(request.statements)
        return wire.ProposalsAre(tuple(self._statements), self._statements_except(request.known), documents)

    async def exchange(self, caller: Caller, peer: PeerId) -> wire.ProposalsAre | None:
        """Fetch a node's statements, and send it those that it lacks. Return its last answer, if any."""

        async def share(statements: tuple[wire.Sealed, ...]) -> wire.ProposalsAre | None:
            request = wire.ShareProposals(tuple(self._statements), statements)
            answer = await caller.try_ask(peer, request, wire.ProposalsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
            self.merge(answer.statements if answer else ())
            return answer

        answer = await share(())
        if not answer:
            return None
        missing_there = self._statements_except(answer.known)
        if missing_there:
            return await share(missing_there)
        return answer

    async def publish(self, sealed: wire.Sealed, caller: Caller, peers: Iterable[PeerId]) -> list[PeerId]:
        """Add a statement, send it to some peers, and return those that now hold it."""
        self.merge([sealed])
        answers = {peer: await self.exchange(caller, peer) for peer in peers}
        return [peer for peer, answer in answers.items() if answer and _statement_id(sealed) in answer.known]

    def answer_invitee(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal:
        """Accept an invited member's reply, and answer with who has signed its admission so far.

        Raises:
            ProtocolError: the reply is forged.
        """
        ticket = read_reply(request.reply).ticket
        key = request.reply.author
        self.merge([request.reply])

        matching = [entry for entry in self.invitations() if entry[0].ticket == ticket]
        if not matching:
            return UNKNOWN
        invited, replying_key, status = matching[0]
        if replying_key != key:
            return USED
        if status == "declined":
            return DECLINED

        rules, _ = self.rules_and_term()
        signers = frozenset[PeerId]()
        with suppress(CharterError):
            signers = self._signers(_admission_proposal(rules, invited, key).id)
        active_keys = rules.member_keys
        members = [member for member in rules.charter.members if member.key in active_keys]
        return wire.Signing(tuple((member.name, "signed" if member.key in signers else "here") for member in members))

    def invitations(self) -> list[tuple[wire.Invited, PeerId, wire.SigningStatus]]:
        """Return each open invitation with its member's key, which is "" until that has replied, and its status.

        The status is "invited" before any reply, "here" once the member has accepted, or "declined".
        """
        replies: dict[PeerId, tuple[PeerId, wire.SigningStatus]] = {}
        for key, reply in self._of_type(wire.Reply):
            if reply.declines:  # declining is final
                replies[reply.ticket] = (key, "declined")
            else:
                replies.setdefault(reply.ticket, (key, "here"))

        invitations: list[tuple[wire.Invited, PeerId, wire.SigningStatus]] = []
        for _, invited in self._of_type(wire.Invited):
            key, status = replies.get(invited.ticket, (PeerId(""), "invited"))
            invitations.append((invited, key, status))
        return invitations

    def proposals(self, head: int = 0) -> list[OpenProposal]:
        """Return the open proposals, oldest first.

        The admission of an invited member that has replied is a proposal too, even before anybody has signed it.

        Args:
            head: the run's last committed round.
        """
        by_id: dict[str, OpenProposal] = {}
        for _, posted in self._of_type(wire.Proposed):
            parsed, _ = _parse_proposal(posted.documents)
            by_id[parsed.id] = parsed
        for invited, key, status in self.invitations():
            if status == "here":
                with suppress(CharterError):
                    rules, _ = self.rules_and_term()
                    admission = _admission_proposal(rules, invited, key)
                    by_id.setdefault(admission.id, admission)

        still_open: list[OpenProposal] = []
        for proposal_id, candidate in by_id.items():
            first = candidate.documents[0]
            # A restart that undoes no rounds recovers a stuck run. It is obsolete if the run has continued by itself.
            if isinstance(first, SignedRestart) and not first.restart.undoes and head > first.restart.round:
                continue
            still_open.append(OpenProposal(proposal_id, candidate.documents, self._signers(proposal_id)))
        return still_open

    def with_signatures(self, documents: Sequence[proposal.Document]) -> list[proposal.Document]:
        """Return the documents with all valid signatures, both their own and those on this board."""
        proposal_id = id_of(documents)
        rules, _ = self.rules_and_term()
        signature_lists = [list(document.signatures) for document in documents]

        for _, posted in self._of_type(wire.Proposed):
            parsed, signed_documents = _parse_proposal(posted.documents)
            if parsed.id == proposal_id:
                for signatures, document in zip(signature_lists, signed_documents, strict=False):
                    signatures += document.signatures
        for key, endorsed in self._of_type(wire.Endorsed):
            if endorsed.proposal == proposal_id:
                for signatures, hex_signature in zip(signature_lists, endorsed.signatures, strict=False):
                    signatures.append(Signature(key=key, signature=hex_signature))

        return [
            proposal.with_valid_signatures(document, signatures, proposal.eligible_signers(document, rules))
            for document, signatures in zip(documents, signature_lists, strict=True)
        ]

    def statement_for(self, signed: Sequence[proposal.Document], key: Identity) -> wire.Sealed:
        """Return the shortest statement that passes on the signatures of these documents, which `key` has signed."""
        proposal_id = id_of(signed)
        known_signers = self._signers(proposal_id)
        signers = {signature.key for signature in signed[0].signatures}
        if not known_signers or not signers <= {*known_signers, key.peer_id}:
            expires = int(self._wall_clock()) + VALID_S
            return wire.seal(key, wire.Proposed(b"".join(map(proposal.encode, signed)), expires))

        # The board already has the documents and all other signatures, so an endorsement is enough.
        own_signatures: list[str] = []
        for document in signed:
            own_signatures += [entry.signature for entry in document.signatures if entry.key == key.peer_id]
        return wire.seal(key, wire.Endorsed(proposal_id, tuple(own_signatures)))

    def _signers(self, proposal_id: str) -> frozenset[PeerId]:
        """Return who has signed a proposal. This is for display, so an endorsement's signatures are not checked."""
        signers = {key for key, endorsed in self._of_type(wire.Endorsed) if endorsed.proposal == proposal_id}
        for _, posted in self._of_type(wire.Proposed):
            parsed, _ = _parse_proposal(posted.documents)
            if parsed.id == proposal_id:
                signers |= parsed.signers
        return frozenset(signers)

    def _of_type(self, kind: type[S]) -> list[tuple[PeerId, S]]:
        """Return the statements of one type, each with its author."""
        entries = self._statements.values()
        return [(sealed.author, statement) for sealed, statement in entries if isinstance(statement, kind)]

    def _statements_except(self, known_ids: Collection[bytes]) -> tuple[wire.Sealed, ...]:
        excluded = set(known_ids)
        return tuple(sealed for statement_id, (sealed, _) in self._statements.items() if statement_id not in excluded)


class _Admission:
    """One pass over a board's statements, in their order, that decides which of them are kept.

    It bounds the board's size. Each member or founder may have `MAX_OPEN_PER_MEMBER` open invitations and proposals,
    and anybody else can only reply to an invitation that they hold.
    """

    def __init__(self, rules: Rules, term: int, now_s: float) -> None:
        self._rules = rules
        self._term = term
        self._now_s = now_s
        self._member_keys = rules.member_keys
        self._allowed_authors = self._member_keys.union(rules.charter.founders.keys)
        self._open_by_author = Counter[PeerId]()
        self._document_counts: dict[str, int] = {}
        """For each admitted proposal, the number of its documents."""
        self._ticket_users: dict[PeerId, PeerId] = {}
        """For the ticket of each admitted invitation, the key that has used it, or "" if none has."""
        self._admitted_once: set[object] = set()
        self._total_bytes = 0

    def admits(self, sealed: wire.Sealed, statement: Statement) -> bool:
        """Return whether to keep the next statement. Raises CharterError for documents that break a rule."""
        # Counting a minimum size for each statement also limits their number.
        size_bytes = max(len(sealed.payload), MAX_BYTES // MAX_STATEMENTS)
        if self._total_bytes + size_bytes > MAX_BYTES:
            return False

        match statement:
            case wire.Reply():
                is_admitted = self._admit_reply(sealed.author, statement)
            case wire.Endorsed():
                is_admitted = self._admit_endorsement(sealed.author, statement)
            case _:
                is_admitted = self._admit_opening(sealed.author, statement)
        if is_admitted:
            self._total_bytes += size_bytes
        return is_admitted

    def _admit_reply(self, author: PeerId, reply: wire.Reply) -> bool:
        """Admit a reply only to an open invitation, from the first key that used it, and once for each answer."""
        if self._ticket_users.get(reply.ticket) not in ("", author):
            return False
        self._ticket_users[reply.ticket] = author
        return self._is_first((reply.ticket, reply.declines))

    def _admit_endorsement(self, author: PeerId, endorsed: wire.Endorsed) -> bool:
        """Admit one endorsement of an open proposal from each member or founder, with a signature for each document."""
        is_complete = len(endorsed.signatures) == self._document_counts.get(endorsed.proposal)
        if not is_complete or not all(map(is_canonical_hex, endorsed.signatures)):
            return False
        return author in self._allowed_authors and self._is_first((endorsed.proposal, author))

    def _admit_opening(self, author: PeerId, statement: wire.Invited | wire.Proposed) -> bool:
        """Admit an invitation or a proposal that is valid now, unless its author has too many open ones."""
        if author not in self._allowed_authors or self._open_by_author[author] >= MAX_OPEN_PER_MEMBER:
            return False
        if not self._now_s < statement.expires <= self._now_s + VALID_S + CLOCK_SKEW_S:
            return False

        if isinstance(statement, wire.Invited):
            is_admitted = self._admit_invitation(author, statement)
        else:
            is_admitted = self._admit_proposal(author, statement)
        if is_admitted:
            self._open_by_author[author] += 1
        return is_admitted

    def _admit_invitation(self, author: PeerId, invited: wire.Invited) -> bool:
        if invited.run_id != self._rules.run_id or author not in self._member_keys:
            return False
        # An invitation must name the key that it replaces. A member that has left keeps its entry in the charter, so
        # its first invitation does not come back to life.
        for member in self._rules.charter.members:
            if fold_name(member.name) == fold_name(invited.name) and member.key != invited.replaces:
                return False
        self._ticket_users.setdefault(invited.ticket, PeerId(""))
        return True

    def _admit_proposal(self, author: PeerId, proposed: wire.Proposed) -> bool:
        parsed, _ = _parse_proposal(proposed.documents)
        if author not in parsed.signers & proposal.eligible_signers(parsed.documents[0], self._rules):
            return False
        if not _is_open(proposed.documents, self._rules, self._term):
            return False
        self._document_counts[parsed.id] = len(parsed.documents)
        return True

    def _is_first(self, key: object) -> bool:
        is_first = key not in self._admitted_once
        self._admitted_once.add(key)
        return is_first


def id_of(documents: Sequence[proposal.Document]) -> str:
    """Return a proposal's id, which does not depend on its signatures."""
    unsigned = (proposal.encode(replace(document, signatures=())) for document in documents)
    return hashlib.sha256(b"".join(unsigned)).hexdigest()


def _statement_id(sealed: wire.Sealed) -> bytes:
    return hashlib.sha256(wire.encode_sealed(sealed)).digest()[:16]


def _read_statement(sealed: wire.Sealed) -> Statement:
    """Decode a statement and verify its signature. Raises ProtocolError or CharterError."""
    statement: Statement = wire.decode(sealed.payload, Statement)
    if isinstance(statement, wire.Reply):
        return read_reply(sealed)
    if isinstance(statement, wire.Invited):
        check_name("a member's name", statement.name)
        if not is_jurisdiction(statement.country):
            raise ProtocolError("an invitation without a country")
    return wire.unseal(sealed, type(statement))


@lru_cache(64)
def _parse_proposal(data: bytes) -> tuple[OpenProposal, list[proposal.Document]]:
    """Return a proposal with the keys that have validly signed its first document, and its documents as they came."""
    documents = proposal.decode(data)
    claimed = documents[0].signatures
    valid = proposal.with_valid_signatures(documents[0], claimed, {signature.key for signature in claimed}).signatures
    unsigned = tuple(replace(document, signatures=()) for document in documents)
    return OpenProposal(id_of(unsigned), unsigned, frozenset(signature.key for signature in valid)), documents


@lru_cache(64)
def _is_open(data: bytes, rules: Rules, term: int) -> bool:
    _, documents = _parse_proposal(data)
    return proposal.is_open(documents, rules, term)


@lru_cache(64)
def _admission_proposal(rules: Rules, invited: wire.Invited, key: PeerId) -> OpenProposal:
    documents = (admission_amendment(rules, invited.name, invited.country, key),)
    return OpenProposal(id_of(documents), documents)
