"""Keeps a run's open proposals and invitations, as one node or one command knows them.

A *proposal* is a change that needs the signatures of several members or founders. It consists of *documents*, which are
amendments, revocations or a restart. The *board* lets the signers pass it around through the run's nodes. It is a set
of signed *statements*: proposals, endorsements of them, invitations, and replies to those (`statements.py`). An
invitation is identified by its *ticket*, a public key (`invitations.py`).

Two nodes agree simply by sending each other the statements that are missing. A statement is dropped when it expires,
when its change is in force, or when another amendment has taken its epoch, the version of the rules that it was for.

Nothing here changes a rule. The last signer delivers the documents just as it would those from a file, and the peers
judge them by their signatures alone.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from swarm.chain.restarts import ballot_term
from swarm.chain.run import Run
from swarm.charter import proposal
from swarm.charter.cosigning import Signature
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart, SignedRestart
from swarm.clock import WallClock
from swarm.errors import CharterError, ProtocolError, StateError
from swarm.governance.invitations import DECLINED, UNKNOWN, USED, VALID_S, admission_amendment, read_reply
from swarm.governance.statements import (
    MAX_STATEMENTS,
    PostedProposal,
    Statement,
    StatementFilter,
    id_of,
    parse_proposal,
    read_statement,
)
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.tasks import Signal
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

BOARD_NAME = "proposals"
MAX_STATEMENT_BYTES = 256 * wire.KIB
_ASK_LIMIT_S = 10.0


@dataclass(frozen=True)
class OpenProposal:
    """A change that is waiting for more signatures."""

    id: str
    documents: tuple[proposal.Document, ...]
    """The proposed documents, without signatures."""
    signers: frozenset[PeerId] = frozenset()


@dataclass(frozen=True)
class OpenInvitation:
    """An invitation whose member has not been admitted yet."""

    invited: wire.Invited
    key: PeerId
    """The key with which the invited member has replied, or "" until it has."""
    status: wire.SigningStatus
    """This is "invited" before any reply, "here" once the member has accepted, or "declined"."""
    reply: wire.Reply | None = None


class Board:
    """A set of signed statements about proposals and invitations."""

    def __init__(
        self, rules_and_term: Callable[[], tuple[Rules, int]], wall_clock: WallClock, path: Path | None = None
    ) -> None:
        """Create a board, and load its stored statements.

        Args:
            rules_and_term: returns the newest rules, and the term (the serial number) that the next restart must have.
            path: the file in which the statements are stored. Without one, they are only kept in memory.
        """
        self._rules_and_term = rules_and_term
        self._wall_clock = wall_clock
        self._path = path
        self._statements: dict[bytes, tuple[wire.Sealed, Statement]] = {}
        """The statements by id, in the order of their arrival, so each comes after the one that it refers to."""
        self.changed = Signal()
        """Fires when a statement has been added or dropped."""
        if path is not None:
            self.merge(_read_stored(path))

    @property
    def rules(self) -> Rules:
        """The newest rules, on which proposals have to build."""
        rules, _ = self._rules_and_term()
        return rules

    def merge(self, statements: Sequence[wire.Sealed] = ()) -> None:
        """Add those of the statements that are valid, and drop all that are settled or have expired."""
        if not (statements or self._statements):
            return
        previous = self._statements
        self._statements = {}
        rules, next_term = self._rules_and_term()
        statement_filter = StatementFilter(rules, next_term, self._wall_clock())

        # The old statements are judged again, and first, so that new ones cannot crowd them out.
        for statement_id, (sealed, statement) in previous.items():
            with suppress(ProtocolError, CharterError):
                if statement_filter.admits(sealed, statement):
                    self._statements[statement_id] = (sealed, statement)

        within_limits = [sealed for sealed in statements[:MAX_STATEMENTS] if len(sealed.payload) <= MAX_STATEMENT_BYTES]
        received = {_statement_id(sealed): sealed for sealed in within_limits}
        for statement_id, sealed in received.items():
            if statement_id in previous:
                continue
            with suppress(ProtocolError, CharterError):
                statement = read_statement(sealed)
                if statement_filter.admits(sealed, statement):
                    self._statements[statement_id] = (sealed, statement)

        if self._statements.keys() == previous.keys():
            return
        self.changed.fire()
        if self._path is not None:
            all_sealed = tuple(sealed for sealed, _ in self._statements.values())
            with suppress(StateError):  # the rounds report a full disk
                replace_file(self._path, [serialization.to_msgpack(all_sealed)])

    def answer(self, request: wire.ShareProposals, documents: int, certified: int = 0) -> wire.ProposalsAre:
        """Accept another node's statements, and answer with those that it lacks.

        `documents` and `certified` describe this node's governance documents, and the answer only reports them.
        """
        self.merge(request.statements)
        return wire.ProposalsAre(tuple(self._statements), self._statements_except(request.known), documents, certified)

    async def exchange(self, caller: Caller, peer: PeerId) -> wire.ProposalsAre | None:
        """Fetch a node's statements, and send it those that it lacks. Return its last answer, if any."""
        answer = await self._share(caller, peer, ())
        if not answer:
            return None
        missing_there = self._statements_except(answer.known)
        if missing_there:
            return await self._share(caller, peer, missing_there)
        return answer

    async def _share(
        self, caller: Caller, peer: PeerId, statements: tuple[wire.Sealed, ...]
    ) -> wire.ProposalsAre | None:
        """Send a node these statements and the ids of all that this board has, and add those in its answer."""
        request = wire.ShareProposals(tuple(self._statements), statements)
        answer = await caller.try_ask(peer, request, wire.ProposalsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
        self.merge(answer.statements if answer else ())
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

        matching = [invitation for invitation in self.invitations() if invitation.invited.ticket == ticket]
        if not matching:
            return UNKNOWN
        invitation = matching[0]
        if invitation.key != key:
            return USED
        if invitation.status == "declined":
            return DECLINED

        rules = self.rules
        signers = frozenset[PeerId]()
        with suppress(CharterError):
            signers = self._signers(_admission_proposal(rules, invitation).id)
        keys = {member.name: rules.key_of(member) for member in rules.active_members}
        return wire.Signing(tuple((name, "signed" if key in signers else "here") for name, key in keys.items()))

    def invitations(self) -> list[OpenInvitation]:
        """Return the open invitations, oldest first."""
        replies: dict[PeerId, tuple[PeerId, wire.SigningStatus, wire.Reply]] = {}
        for key, reply in self._of_type(wire.Reply):
            if reply.declines:  # declining is final
                replies[reply.ticket] = (key, "declined", reply)
            else:
                replies.setdefault(reply.ticket, (key, "here", reply))

        invitations: list[OpenInvitation] = []
        for _, invited in self._of_type(wire.Invited):
            key, status, reply = replies.get(invited.ticket, (PeerId(""), "invited", None))
            invitations.append(OpenInvitation(invited, key, status, reply))
        return invitations

    def proposals(self, head: int = 0) -> list[OpenProposal]:
        """Return the open proposals, oldest first.

        The admission of an invited member that has replied is a proposal too, even before anybody has signed it.

        Args:
            head: the run's last committed round.
        """
        documents_by_id: dict[str, tuple[proposal.Document, ...]] = {}
        for posted in self._posted_proposals():
            documents_by_id[posted.id] = posted.unsigned_documents
        for invitation in self.invitations():
            if invitation.status == "here":
                with suppress(CharterError):
                    admission = _admission_proposal(self.rules, invitation)
                    documents_by_id.setdefault(admission.id, admission.documents)

        still_open: list[OpenProposal] = []
        for proposal_id, documents in documents_by_id.items():
            first = documents[0]
            if isinstance(first, SignedRestart) and _is_obsolete(first.restart, self.rules, head):
                continue
            still_open.append(OpenProposal(proposal_id, documents, self._signers(proposal_id)))
        return still_open

    def with_signatures(self, documents: Sequence[proposal.Document]) -> list[proposal.Document]:
        """Return the documents with all valid signatures, both their own and those on this board."""
        proposal_id = id_of(documents)
        rules = self.rules
        signature_lists = [list(document.signatures) for document in documents]

        for posted in self._posted_proposals():
            if posted.id == proposal_id:
                for signatures, document in zip(signature_lists, posted.documents, strict=False):
                    signatures += document.signatures
        for key, endorsed in self._of_type(wire.Endorsed):
            if endorsed.proposal == proposal_id:
                for signatures, hex_signature in zip(signature_lists, endorsed.signatures, strict=False):
                    signatures.append(Signature(key=key, signature=hex_signature))

        signed = [
            proposal.with_valid_signatures(document, signatures, proposal.eligible_signers(document, rules))
            for document, signatures in zip(documents, signature_lists, strict=True)
        ]
        return [proposal.with_proof_of_keys(document, rules) for document in signed]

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
        for posted in self._posted_proposals():
            if posted.id == proposal_id:
                signers |= posted.signers
        return frozenset(signers)

    def _posted_proposals(self) -> list[PostedProposal]:
        return [parse_proposal(proposed.documents) for _, proposed in self._of_type(wire.Proposed)]

    def _of_type[S: Statement](self, kind: type[S]) -> list[tuple[PeerId, S]]:
        """Return the statements of one type, each with its author."""
        entries = self._statements.values()
        return [(sealed.author, statement) for sealed, statement in entries if isinstance(statement, kind)]

    def _statements_except(self, known_ids: Collection[bytes]) -> tuple[wire.Sealed, ...]:
        excluded = set(known_ids)
        return tuple(sealed for statement_id, (sealed, _) in self._statements.items() if statement_id not in excluded)


def read_stored_proposals(path: Path) -> list[tuple[proposal.Document, ...]]:
    """Return the documents of the proposals that were open when a board was last stored."""
    proposals: list[tuple[proposal.Document, ...]] = []
    for sealed in _read_stored(path):
        with suppress(ProtocolError, CharterError):
            statement = read_statement(sealed)
            if isinstance(statement, wire.Proposed):
                proposals.append(parse_proposal(statement.documents).documents)
    return proposals


def _read_stored(path: Path) -> tuple[wire.Sealed, ...]:
    with suppress(ProtocolError):  # if the file is damaged, other nodes supply its statements again
        return wire.decode(read_file(path) or b"", tuple[wire.Sealed, ...])
    return ()


def _is_obsolete(restart: Restart, rules: Rules, head: int) -> bool:
    """Return whether a proposed restart needs no more signatures, after the committed round `head`."""
    if head:
        # A restart that undoes no rounds recovers a stuck run, which may have continued by itself.
        return not restart.undoes and head > restart.round

    # A node without records never learns that a restart is in force, except from the term in a later key change.
    term = ballot_term(Run(proposal.founding_charter(rules)), restart)
    return any(signed.change.term == term for signed in rules.revoked.key_changes)


def _statement_id(sealed: wire.Sealed) -> bytes:
    return hashlib.sha256(wire.encode_sealed(sealed)).digest()[:16]


@lru_cache(64)
def _admission_proposal(rules: Rules, invitation: OpenInvitation) -> OpenProposal:
    """Return the proposal to admit an invited member under the keys with which it has replied."""
    invited = invitation.invited
    documents = (admission_amendment(rules, invited.name, invited.country, invitation.key, invitation.reply),)
    return OpenProposal(id_of(documents), documents)
