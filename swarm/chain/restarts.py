"""Applies the founders' restarts, with which they recover a run that has lost its quorum, or roll it back.

A restart names a record and the voters of the round after it, and begins a new *term*. It is checked against these
rules in order, and the error says which one is broken:

 1. It belongs to this run, and is signed by enough founders and by nobody else.
 2. It names the very record that the chain has reached.
 3. Its term is above the one in force, so the highest term wins.

A peer follows a new restart only if the founders' keys that signed it are still current (`check_signers`). The first
record after a restart is held to the same rule, by the key changes in the records before it.

The new `VoterSet` keeps the restarts until a record carries them, and also keeps the voter set that it replaced. Voters
abandon their open votes of earlier terms. One term may have several restarts, because a founder may recover a run on
both sides of a partition. Their digests then put them in order (`ballot_term`).
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet, named_members
from swarm.charter import restart as restart_documents
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.compat.charters import restart_ranks
from swarm.errors import CharterError, ProtocolError

MAX_PENDING = 16
"""How many restarts may follow one record. Founders try again if they lose the new voters as well."""
_CACHED_RESTARTS = 64


def ballot_term(run: Run, restart: Restart) -> int:
    """Return the term that ballots, voter sets and statuses have under a restart.

    This is the restart's own term, followed by digits from its digest: term 2 may become 2,417,093,865. Paxos therefore
    treats two restarts of the same term as two terms, and every peer regards the same one as the later.
    """
    ranks = restart_ranks(run.charter)
    rank = int.from_bytes(restart_documents.restart_digest(restart)) % ranks
    return restart.term * ranks + rank


def next_term(run: Run, current_ballot_term: int) -> int:
    """Return the term for a new restart, given the `ballot_term` in force."""
    return 1 + current_ballot_term // restart_ranks(run.charter)


def voters_named_by(run: Run, restart: Restart) -> VoterSet:
    """Return the voters that a restart names."""
    return VoterSet(
        frozenset(restart.peers),
        frozenset(restart.witnesses),
        term=ballot_term(run, restart),
        members=named_members(restart.peers, restart.members),
    )


@lru_cache(_CACHED_RESTARTS)
def read_restart(document: bytes, run: Run) -> Restart:
    """Decode a restart, and verify that this run's founders have signed it. Raises `ProtocolError` otherwise."""
    try:
        return restart_documents.verify_restart(restart_documents.decode(document), run.genesis.charter)
    except CharterError as error:
        raise ProtocolError(str(error)) from None


def check_signers(document: bytes, run: Run, rules: Rules) -> None:
    """Raise `ProtocolError` if a restart is invalid, or relies on keys that the rules say were replaced before it."""
    term = ballot_term(run, read_restart(document, run))
    signed = restart_documents.decode(document)
    if not (rules.revoked.key_changes or signed.key_histories):
        return
    try:
        restart_documents.check_keys_are_current(signed, term, run.genesis.charter, rules.founder_histories)
    except CharterError as error:
        raise ProtocolError(str(error)) from None


def read_restarts(documents: Sequence[bytes], run: Run) -> Restart:
    """Verify a sequence of restarts, and return the newest.

    Raises:
        ProtocolError: One is invalid, they name different records, or their terms do not strictly rise.
    """
    if not 1 <= len(documents) <= MAX_PENDING:
        raise ProtocolError(f"{len(documents)} restarts at once, expected 1 to {MAX_PENDING}")
    restarts = [read_restart(document, run) for document in documents]
    terms = [ballot_term(run, restart) for restart in restarts]
    named_records = {(restart.round, restart.record) for restart in restarts}
    if terms != sorted(set(terms)) or len(named_records) > 1:
        raise ProtocolError("restarts that do not follow one record in the order of their terms")
    return restarts[-1]


def postponed_finish(run: Run, voter_set: VoterSet, documents: Sequence[bytes]) -> int:
    """Return the `finish_from` that a value with these documents must state, where `run` has them in force.

    The first record after a rollback carries the undone amendments again, and a finish would count from there.
    """
    if not (voter_set.restarts and documents and run.charter.run.final_rounds):
        return 0
    return read_restart(voter_set.restarts[-1], run).finish_from


def listed_documents(run: Run, voter_set: VoterSet) -> tuple[str, ...]:
    """Return the digests of the documents with which a value of these voters must begin."""
    return read_restart(voter_set.restarts[-1], run).documents if voter_set.restarts else ()


def check_voters_are_members(run: Run, restart: Restart, rules: Rules) -> None:
    """Raise `ProtocolError` if a restart has no quorum without members that the rules have removed.

    An expelled member could otherwise take the run back with a restart that the founders had signed before.
    """
    former_names: set[str] = set()
    earlier: Rules | None = rules
    while earlier is not None:
        former_names.update(member.name for member in earlier.charter.members)
        earlier = earlier.previous
    former_names.difference_update(member.name for member in rules.active_members)

    voter_set = voters_named_by(run, restart)
    removed = {peer for peer, member in voter_set.members if member in former_names}
    if not voter_set.has_quorum(voter_set.voters - removed):
        raise ProtocolError("a restart whose voters are no longer members: the founders have to sign a new one")


def apply_restarts(
    run: Run, voter_set: VoterSet, documents: Sequence[bytes], *, round_number: int, record: bytes
) -> VoterSet:
    """Return the voters after applying restarts to round `round_number`, whose record has the digest `record`.

    Restarts that `voter_set` already includes are skipped.

    Raises:
        ProtocolError: One of the rules in this module's docstring is broken.
    """
    read_restarts(documents, run)
    for document in documents:
        restart = read_restart(document, run)
        if restart in [read_restart(applied, run) for applied in voter_set.restarts]:
            continue

        if restart.round != round_number or restart.record != record.hex():
            raise ProtocolError(
                f"a restart of term {restart.term} after round {restart.round} names an unknown record "
                f"({_describe_record(restart.record)}): here round {round_number} has {_describe_record(record.hex())}"
            )
        new_voters = voters_named_by(run, restart)
        if new_voters.term == voter_set.term:
            raise ProtocolError(f"a second restart of term {restart.term}: that term already has its voters")
        if new_voters.term < voter_set.term:
            raise ProtocolError(f"a restart of term {restart.term}, and term {voter_set.term} is in force")
        restarts = (*voter_set.restarts, document)
        voter_set = replace(new_voters, restarts=restarts, replaced=voter_set, max_faults=voter_set.max_faults)
    return voter_set


def _describe_record(digest_hex: str) -> str:
    return digest_hex[:16] if digest_hex else "initial weights"


def voters_in_force(
    run: Run, voter_set: VoterSet, documents: Sequence[bytes], *, round_number: int, record: bytes
) -> VoterSet:
    """Return the voters of a record that carries the restarts `documents`, where this peer knew of `voter_set`.

    `round_number` and `record` identify the previous record.

    Raises:
        ProtocolError: A restart is invalid, or the record belongs to a term that this peer knows to have ended.
    """
    # Start from before the restarts that this peer knows, because a record must prove its voters by itself.
    voters = voter_set.origin
    if documents:
        voters = apply_restarts(run, voters, documents, round_number=round_number, record=record)

    if voters.term < voter_set.term:
        raise ProtocolError(
            f"a record of term {voters.term}, which the founders' restart of term {voter_set.term} has ended"
        )
    if voters.term == voter_set.term and voters.voters != voter_set.voters:
        raise ProtocolError(f"a second restart of term {voters.term}: that term already has its voters")
    return voters
