"""Applies founders' restarts: each names a record and the electorate that follows it. No I/O.

The rules are checked in this order, and the error says which one is broken:

 1. the document is of this run and signed by enough founders, and by nobody else;
 2. it names the very record that this point of the chain stands at;
 3. its term is above the one in force: the higher term wins.

A restarted electorate keeps the documents until a record carries them. It also keeps the electorate that it replaced.

A term may have several restarts, since a founder may recover a run on both sides of a partition. Their digests order
them (`ballot_term`). Voters give up their open votes of an earlier term.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet, named_members
from swarm.charter import restart as documents_of_founders
from swarm.charter.restart import Restart
from swarm.compat.charters import restart_ranks
from swarm.errors import CharterError, ProtocolError

MAX_PENDING = 16
"""Restarts that may follow one record. Founders try again if they lose the new electorate as well."""
_REMEMBERED = 64


def ballot_term(run: Run, restart: Restart) -> int:
    """The term of ballots, electorates and statuses under a restart.

    Its last digits come from the restart's digest. So Paxos treats two restarts of
    one term as two terms, and every peer takes the same one as the later.
    """
    ranks = restart_ranks(run.charter)
    return restart.term * ranks + int.from_bytes(documents_of_founders.restart_digest(restart)) % ranks


def next_term(run: Run, in_ballots: int) -> int:
    """The term for a new restart, given the `ballot_term` in force."""
    return 1 + in_ballots // restart_ranks(run.charter)


def voters_named_by(run: Run, restart: Restart) -> VoterSet:
    """The voters that a restart names."""
    return VoterSet(
        frozenset(restart.peers),
        frozenset(restart.witnesses),
        term=ballot_term(run, restart),
        members=named_members(restart.peers, restart.members),
    )


@lru_cache(_REMEMBERED)
def read_restart(document: bytes, run: Run) -> Restart:
    """Decodes and verifies a founders' restart of this run. Raises ProtocolError."""
    try:
        return documents_of_founders.verify_restart(documents_of_founders.decode(document), run.genesis.charter)
    except CharterError as error:
        raise ProtocolError(str(error)) from None


def read_restarts(documents: Sequence[bytes], run: Run) -> Restart:
    """Decodes restarts after one record, each of a higher term, and returns the newest. Raises ProtocolError."""
    if not 1 <= len(documents) <= MAX_PENDING:
        raise ProtocolError(f"{len(documents)} restarts at once, expected 1 to {MAX_PENDING}")
    read = [read_restart(document, run) for document in documents]
    terms = [ballot_term(run, restart) for restart in read]
    if terms != sorted(set(terms)) or len({(restart.round, restart.record) for restart in read}) > 1:
        raise ProtocolError("restarts that do not follow one record in the order of their terms")
    return read[-1]


def apply_restarts(
    run: Run, voter_set: VoterSet, documents: Sequence[bytes], *, round_number: int, record: bytes
) -> VoterSet:
    """The electorate of the round after `round_number`, whose record has the digest `record`.

    Raises:
        ProtocolError: one of the rules above is broken; says which.
    """
    read_restarts(documents, run)
    for document in documents:
        restart = read_restart(document, run)
        if restart in [read_restart(taken, run) for taken in voter_set.restarts]:
            continue
        if (restart.round, restart.record) != (round_number, record.hex()):
            raise ProtocolError(
                f"a restart of term {restart.term} after round {restart.round} names an unknown record "
                f"({restart.record[:16] or 'state 0'}): here round {round_number} has {record.hex()[:16] or 'state 0'}"
            )
        named = voters_named_by(run, restart)
        if named.term <= voter_set.term:
            is_second = named.term == voter_set.term
            raise ProtocolError(
                f"a second restart of term {restart.term}: that term's electorate is in force already"
                if is_second
                else f"a restart of term {restart.term}, and term {voter_set.term} is in force"
            )
        voter_set = replace(named, restarts=(*voter_set.restarts, document), replaced=voter_set)
    return voter_set


def voters_in_force(
    run: Run, voter_set: VoterSet, documents: Sequence[bytes], *, round_number: int, record: bytes
) -> VoterSet:
    """The electorate that voted on a record with these restarts (`documents`); `electorate` is the one known so far.

    Raises:
        ProtocolError: the record's term is not the one in force, or a restart is not valid.
    """
    origin = voter_set.origin
    voters = apply_restarts(run, origin, documents, round_number=round_number, record=record) if documents else origin
    if voters.term < voter_set.term:
        raise ProtocolError(
            f"a record of term {voters.term}, which the founders' restart of term {voter_set.term} has ended"
        )
    if voters.term == voter_set.term and voters.voters != voter_set.voters:
        raise ProtocolError(f"a second restart of term {voters.term}: that term's electorate is in force already")
    return voters
