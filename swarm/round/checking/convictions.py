"""Acts on the proof that a peer has forged a mean: names it, keeps the evidence, and tells the other checkers.

*Checkers* are the peers that recompute samples of a roster's means (`swarm.reduce.sampling`). The proof against an
owner contains chunks of single updates. So an *accusation* carries only the owner's signed statement, and a checker
that may read those chunks then fetches them from the accuser and judges for itself. A checker in another region cannot,
and believes it once more members accuse the same owner than may be faulty, and at least two.

A run that tolerates no fault cannot outvote a voter that forges. If such a voter's forgery is committed, this peer
halts (`swarm.round.monitoring.halting`) and offers its evidence to the others (`evidence_exchange.py`). The founders
can then roll back. The record may arrive only after this peer was restarted, so a new process reads its own evidence
again.
"""

from collections import Counter, deque
from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.fault_proofs import ForgedMeanProof, Proof, UnsignedResultProof, encode_evidence
from swarm.chain.owner_statements import read_statement
from swarm.chain.position import stored_position
from swarm.chain.records import Decided, value_digest
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.plugins import warn_of_other_bits
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.recomputation import UnverifiableError
from swarm.round.checking.examination import ProvenForgery, prove_forgery
from swarm.round.checking.sample_check import Forged, RosterMeans
from swarm.round.checking.suspects import Suspects
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.vector.digest import chunk_digest

_KEPT_ROSTERS = 4
"""For how many attempts an accusation can still be judged."""
_KEPT_CONVICTIONS = 8
_MAX_ACCUSED = 256
_MAX_ACCUSATIONS = 4
"""How many of one checker's accusations about one attempt are judged. Each costs the download of one chunk's inputs."""


@dataclass(frozen=True)
class _Conviction:
    """A proven fault in one attempt."""

    culprit: PeerId
    roster: Roster
    subject: bytes
    """The digest of the result or value that is wrong. It is empty if only the roster is known."""
    evidence_name: str
    evidence: bytes
    reason: str
    is_by_trusted_voter: bool

    def spoils(self, decided: Decided) -> bool:
        """Return whether a record has committed this fault."""
        if decided.roster.digest != self.roster.digest or decided.value.keeps_base:
            return False
        return self.subject in (b"", decided.digest, *decided.value.chunk_digests)


@dataclass
class _KnownRoster:
    """A recent roster, with the accusations about it."""

    means: RosterMeans
    voter_set: VoterSet
    checkers: frozenset[PeerId]
    judged: Counter[PeerId] = field(default_factory=Counter[PeerId])
    """How many accusations from each checker this peer has looked at."""
    proofs: dict[PeerId, Forged] = field(default_factory=dict[PeerId, Forged])
    """The proof against each convicted owner."""
    shown: set[tuple[PeerId, PeerId]] = field(default_factory=set[tuple[PeerId, PeerId]])
    """The pairs of a checker and a convicted owner whose proof that checker has fetched."""


class Convictions:
    """The faults that this peer has proof of, and other checkers' accusations."""

    def __init__(self, peer: LocalPeer, replica: Replica, suspects: Suspects) -> None:
        self._peer = peer
        self._replica = replica
        self._suspects = suspects
        self._rosters = deque[_KnownRoster](maxlen=_KEPT_ROSTERS)
        self._convictions = deque[_Conviction](maxlen=_KEPT_CONVICTIONS)
        self._accusers: dict[PeerId, set[str]] = {}
        """For each owner that this peer cannot judge, the members that accuse it."""

    def remember(self, means: RosterMeans, checker_indices: Set[int]) -> None:
        """Remember the roster of an attempt that begins, in order to judge accusations about it."""
        checkers = frozenset(means.roster.peers[index] for index in checker_indices)
        self._rosters.append(_KnownRoster(means, self._replica.voter_set, checkers))

    def has_checked(self, peer: PeerId) -> bool:
        """Return whether a peer was a checker in a recent attempt that tolerated no fault."""
        return any(peer in known.checkers and not known.voter_set.faults for known in self._rosters)

    def _known(self, roster_digest: bytes) -> _KnownRoster | None:
        for known in self._rosters:
            if known.means.roster.digest == roster_digest:
                return known
        return None

    # --- this peer's own proofs ---------------------------------------------------------------------------------------

    def convict_owner(self, means: RosterMeans, forged: Forged, result_digest: bytes) -> None:
        """Act on a forged mean, which is or went into the result with this digest. It is empty if that is unknown."""
        roster = means.roster
        owner = forged.statement.author
        known = self._known(roster.digest)
        if known is None:
            return
        is_first = owner not in known.proofs
        known.proofs.setdefault(owner, forged)

        chunk = wire.decode(forged.statement.payload, wire.MeanMade).chunk
        assert roster.envelope is not None
        data = tuple(bytes(forged.inputs.data[digest]) for digest in forged.inputs.verified.digests)
        proof = ForgedMeanProof(
            roster=roster.envelope,
            documents=means.documents,
            statement=forged.statement,
            input_list=forged.inputs.encoded_list,
            data=data,
            ranges=means.recomputation.packed_ranges,
        )
        fault = f"for chunk {chunk} {forged.fault}"
        name = self._keep(means.run, roster, owner, result_digest, proof, f"its mean {fault}")
        if is_first:
            self._suspects.convict(forged.statement, f"{fault}. The proof is evidence/{name} in the state folder")
            warn_of_other_bits(means.run.charter, self._peer.warn)
            others = sorted(known.checkers - {self._peer.me})
            self._peer.in_background(self._peer.push(others, wire.Accuse(forged.statement)))

    def convict_leader(self, run: Run, encoded: bytes, roster: Roster, answer: wire.Sealed, fault: str) -> None:
        """Act on a leader's signed answer which shows that no owner has signed a result in its encoded value."""
        leader = roster.ballot.leader
        proof = UnsignedResultProof(encoded, answer)
        reason = f"it has led the round, and its proposed {fault}"
        name = self._keep(run, roster, leader, value_digest(encoded), proof, reason)
        reason += f". The proof is evidence/{name} in the state folder"
        self._peer.sink(events.OwnerRefused(round=roster.round, peer=leader, reason=reason))

    def _keep(self, run: Run, roster: Roster, culprit: PeerId, subject: bytes, proof: Proof, reason: str) -> str:
        """Keep a proof in memory and on disk, and return the name of its file."""
        name = _evidence_name(roster, culprit)
        evidence = encode_evidence(run, self._replica.store.load_record, roster.round, proof)
        known = self._known(roster.digest)
        voters = self._replica.voter_set if known is None else known.voter_set
        is_by_trusted_voter = _is_trusted_voter(culprit, roster, voters)
        conviction = _Conviction(culprit, roster, subject, name, evidence, reason, is_by_trusted_voter)
        self._convictions.append(conviction)
        self._peer.in_background(self._save(conviction))
        return name

    async def _save(self, conviction: _Conviction) -> None:
        try:
            await self._replica.store.save_evidence(conviction.evidence_name, conviction.evidence)
        except StateError as error:
            self._peer.warn(f"the evidence against …{conviction.culprit[-8:]} cannot be saved: {error}")

        # A check may end, or an accusation arrive, only after the round is committed.
        if self._known(conviction.roster.digest) is not None:
            await self._halt_if_committed(conviction)

    async def _halt_if_committed(self, conviction: _Conviction) -> None:
        decided = self._replica.archive.committed(conviction.roster.round)
        if decided is not None:
            await self.halt_if_forged(decided)

    async def halt_if_forged(self, decided: Decided) -> None:
        """Halt if a record commits the forgery of a voter that its round had to trust.

        A volunteer's forgery halts nothing, because any stranger could then stop the run.
        """
        for conviction in list(self._convictions):
            if conviction.is_by_trusted_voter and conviction.spoils(decided):
                round_number = decided.value.round
                short_id = conviction.culprit[-8:]
                reason = f"round {round_number} was decided with a forgery by …{short_id}: {conviction.reason}"
                await self._replica.halt(
                    conviction.evidence_name, conviction.evidence, reason, round_number=round_number
                )
                return

    async def resume(self) -> None:
        """Judge the forgeries that earlier processes of this peer have proved in this term. Call this at the start.

        The voters of each forgery's own round count, as they would have if this peer had kept running.
        """
        replica = self._replica
        store = replica.store
        prefix = _evidence_prefix(replica.voter_set.term)
        names = [name for name in store.evidence_names() if name.startswith(prefix)]
        for name in names[-_KEPT_CONVICTIONS:]:
            with suppress(ProtocolError, StateError):  # `tapestry audit evidence` reports damaged files
                evidence = store.load_evidence(name) or b""
                forgery = prove_forgery(replica.run, store.load_record, evidence)
                if _is_reason_to_halt(forgery, self._voters_of(forgery.roster)):
                    await self._halt_on(forgery, evidence, "this peer had proved that before it was restarted")

    def _voters_of(self, roster: Roster) -> VoterSet:
        """Return the voters of a roster's round, or the current ones if the record before it does not name them."""
        position = stored_position(self._replica.run.genesis, self._replica.store.load_record, roster.round - 1)
        if position is None or position.voter_set.term != roster.ballot.term:
            return self._replica.voter_set
        return position.voter_set

    async def judge_evidence(self, evidence: bytes) -> None:
        """Verify a halted peer's evidence, and halt if this peer has adopted that forgery, or when it is about to.

        Only a current voter's forgery counts, and only while no fault is tolerated. Such a voter could stop the run in
        any case, whereas a former one must not be able to do so by incriminating itself.

        Raises:
            ProtocolError: The evidence proves no forgery.
        """
        replica = self._replica
        forgery = prove_forgery(replica.run, replica.store.load_record, evidence)
        if not _is_reason_to_halt(forgery, replica.voter_set):
            return
        # No record names a group's sums, so a voter could sign a false one later, and have the run rolled back at will.
        is_recent = replica.head.round - forgery.roster.round < replica.run.kept_rounds
        if forgery.subject or is_recent:
            await self._halt_on(forgery, evidence, "a halted peer has shown the proof")

    async def _halt_on(self, forgery: ProvenForgery, evidence: bytes, reason: str) -> None:
        """Halt if this peer has adopted a voter's forgery, or when it is about to."""
        roster = forgery.roster
        culprit = forgery.culprit
        name = _evidence_name(roster, culprit)
        conviction = _Conviction(culprit, roster, forgery.subject, name, evidence, reason, is_by_trusted_voter=True)
        if conviction not in self._convictions:
            self._convictions.append(conviction)
        await self._halt_if_committed(conviction)

    # --- accusations --------------------------------------------------------------------------------------------------

    def take_proof_for(self, checker: PeerId, request: wire.GetInputs) -> tuple[RosterMeans, Forged] | None:
        """Return the forged mean that a checker asks for after this peer's accusation. Each gets it only once."""
        known = self._known(request.roster)
        if known is None or checker not in known.checkers:
            return None
        for owner, forged in known.proofs.items():
            is_wanted = chunk_digest(forged.inputs.encoded_list) == request.input_list
            if is_wanted and (checker, owner) not in known.shown:
                known.shown.add((checker, owner))
                return known.means, forged
        return None

    async def judge(self, accuser: PeerId, signed: wire.Sealed) -> None:
        """Judge a checker's accusation that the mean with this statement is forged.

        Raises:
            ProtocolError: The accusation is malformed, false, or one too many.
        """
        statement = read_statement(signed, self._replica.run.id)
        known = self._known(statement.roster)
        if known is None or self._peer.me not in known.checkers:
            return  # it is about an attempt that is long over, or in which this peer has no say
        means = known.means
        roster = means.roster
        owner = signed.author
        if accuser not in known.checkers:
            raise ProtocolError("an accusation from a peer that does not check this roster's means")
        is_of_roster = owner in roster.index and statement.round == roster.round
        if not is_of_roster or not 0 <= statement.chunk < means.run.grid.chunks:
            raise ProtocolError("an accusation about a mean that does not exist")
        if owner in known.proofs:
            return
        known.judged[accuser] += 1
        if known.judged[accuser] > _MAX_ACCUSATIONS:
            raise ProtocolError(f"more than {_MAX_ACCUSATIONS} accusations about one attempt")

        try:
            outcome = await means.examine(signed, accuser, {})
        except UnverifiableError:
            return  # an honest accuser may have crashed since
        if isinstance(outcome, Forged):
            self.convict_owner(means, outcome, b"" if statement.is_sum else statement.digest)
        elif means.may_read(signed, outcome.verified):
            warn_of_other_bits(means.run.charter, self._peer.warn)
            raise ProtocolError("a false accusation: the mean follows from its inputs")
        else:
            self._count_accusation(roster.participants[roster.index[accuser]].member, signed)

    def _count_accusation(self, member: str, signed: wire.Sealed) -> None:
        """Count an accusation that this peer cannot judge, and believe it once an honest member must have made it."""
        owner = signed.author
        if owner == self._peer.me or (owner not in self._accusers and len(self._accusers) >= _MAX_ACCUSED):
            return
        members = self._accusers.setdefault(owner, set())
        members.add(member)
        if len(members) > max(1, self._replica.voter_set.max_faults):
            del self._accusers[owner]
            self._suspects.convict(signed, f"was found forged by {', '.join(sorted(members))}, who keep the proof")


def _evidence_prefix(term: int) -> str:
    return f"forgery-{term}-"


def _evidence_name(roster: Roster, culprit: PeerId) -> str:
    return f"{_evidence_prefix(roster.ballot.term)}{roster.round}-{roster.ballot.attempt}-{culprit[-8:]}"


def _is_reason_to_halt(forgery: ProvenForgery, voter_set: VoterSet) -> bool:
    """Return whether a voter that these voters have to trust has forged in their term."""
    is_of_term = forgery.roster.ballot.term == voter_set.term
    return is_of_term and _is_trusted_voter(forgery.culprit, forgery.roster, voter_set)


def _is_trusted_voter(peer: PeerId, roster: Roster, voter_set: VoterSet) -> bool:
    """Return whether a peer is one of these voters, and is in a roster for a member that they trust."""
    if peer not in voter_set.peers or peer not in roster.index:
        return False
    return voter_set.rule.trusts(roster.participants[roster.index[peer]].member)
