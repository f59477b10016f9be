"""Reads the signed statements that a board holds (`board.py`), and decides which of them it keeps.

A *proposal* is a change that needs the signatures of several members or founders, and consists of *documents*:
amendments, revocations or a restart. An invitation is identified by its *ticket*, a public key (`invitations.py`).

    Proposed    the documents of a proposal, with the signatures so far
    Endorsed    one more signer's signatures for a proposal that is already on the board
    Invited     a member's invitation to a new member
    Reply       the invited member's answer

Anybody can send statements to a node, so `StatementFilter` also limits how much a board can be made to store.
"""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from swarm.charter import proposal
from swarm.charter.checks import check_name, fold_name
from swarm.charter.cosigning import is_canonical_hex
from swarm.charter.epochs import Rules
from swarm.charter.passport import CLOCK_SKEW_S
from swarm.charter.rules import is_jurisdiction
from swarm.errors import ProtocolError
from swarm.governance.invitations import VALID_S, read_reply
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MAX_OPEN_PER_MEMBER = 16
MAX_STATEMENTS = 16_384
MAX_BYTES = wire.MAX_CONTROL_BYTES // 4
"""The limit on all of a board's statements together, which have to fit in one message."""

Statement = wire.Proposed | wire.Endorsed | wire.Invited | wire.Reply


@dataclass(frozen=True)
class PostedProposal:
    """The decoded content of a `Proposed` statement."""

    id: str
    documents: tuple[proposal.Document, ...]
    """The documents as they were posted, with signatures that are not verified."""
    unsigned_documents: tuple[proposal.Document, ...]
    signers: frozenset[PeerId]
    """The keys that have validly signed the first document."""


def id_of(documents: Sequence[proposal.Document]) -> str:
    """Return a proposal's id, which does not depend on its signatures."""
    unsigned = (proposal.encode(proposal.without_signatures(document)) for document in documents)
    return hashlib.sha256(b"".join(unsigned)).hexdigest()


def read_statement(sealed: wire.Sealed) -> Statement:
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
def parse_proposal(data: bytes) -> PostedProposal:
    """Decode the documents of a `Proposed` statement. Raises CharterError."""
    documents = tuple(proposal.decode(data))
    first = documents[0]
    claimed_signers = {signature.key for signature in first.signatures}
    valid_signatures = proposal.with_valid_signatures(first, first.signatures, claimed_signers).signatures
    unsigned = tuple(proposal.without_signatures(document) for document in documents)
    return PostedProposal(
        id=id_of(unsigned),
        documents=documents,
        unsigned_documents=unsigned,
        signers=frozenset(signature.key for signature in valid_signatures),
    )


class StatementFilter:
    """One pass over a board's statements, in their order, that decides which of them are kept.

    Each member or founder may have `MAX_OPEN_PER_MEMBER` open invitations and proposals, and anybody else can only
    reply to an invitation that they hold.
    """

    def __init__(self, rules: Rules, next_term: int, now_s: float) -> None:
        """Begin a pass under the newest rules. `next_term` is the lowest serial number that a new restart may have."""
        self._rules = rules
        self._next_term = next_term
        self._now_s = now_s
        self._member_keys = rules.member_keys
        self._allowed_authors = self._member_keys.union(rules.founder_keys)

        # What has been admitted so far.
        self._total_bytes = 0
        self._open_by_author = Counter[PeerId]()
        self._document_counts: dict[str, int] = {}
        """For each proposal, the number of its documents."""
        self._ticket_users: dict[PeerId, PeerId] = {}
        """For the ticket of each invitation, the key that has used it, or "" if none has."""
        self._replies: set[tuple[PeerId, bool]] = set()
        """The ticket of each reply, and whether it declines."""
        self._endorsements: set[tuple[str, PeerId]] = set()
        """The proposal and the author of each endorsement."""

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
            case wire.Invited() | wire.Proposed():
                is_admitted = self._admit_new_matter(sealed.author, statement)
        if is_admitted:
            self._total_bytes += size_bytes
        return is_admitted

    def _admit_reply(self, author: PeerId, reply: wire.Reply) -> bool:
        """Admit a reply only to an open invitation, from the first key that used it, and once for each answer."""
        if self._ticket_users.get(reply.ticket) not in ("", author):
            return False
        self._ticket_users[reply.ticket] = author

        answer = (reply.ticket, reply.declines)
        if answer in self._replies:
            return False
        self._replies.add(answer)
        return True

    def _admit_endorsement(self, author: PeerId, endorsed: wire.Endorsed) -> bool:
        """Admit one endorsement of an open proposal from each member or founder, with a signature for each document."""
        is_complete = len(endorsed.signatures) == self._document_counts.get(endorsed.proposal)
        if not is_complete or not all(map(is_canonical_hex, endorsed.signatures)):
            return False

        endorsement = (endorsed.proposal, author)
        if author not in self._allowed_authors or endorsement in self._endorsements:
            return False
        self._endorsements.add(endorsement)
        return True

    def _admit_new_matter(self, author: PeerId, statement: wire.Invited | wire.Proposed) -> bool:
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
        """Admit a proposal that its author may sign and has signed, and that can still take effect."""
        posted = parse_proposal(proposed.documents)
        if author not in posted.signers & proposal.eligible_signers(posted.documents[0], self._rules):
            return False
        if not _is_open(proposed.documents, self._rules, self._next_term):
            return False
        self._document_counts[posted.id] = len(posted.documents)
        return True


@lru_cache(64)
def _is_open(data: bytes, rules: Rules, next_term: int) -> bool:
    return proposal.is_open(parse_proposal(data).documents, rules, next_term)
