"""Checks that an owner has signed each result in a leader's value, in a run with `reduce.verified`.

A *value* is a round's proposed outcome, and names its *results*, the means of its chunks, by their digests. A voter
that has received other results, or none, asks the leader for the owners' statements. The leader signs its answer, so an
answer with a wrong statement proves that it has proposed a result which no owner made. Any peer of the roster counts as
an owner here, because it may have inherited the chunk, and its signature makes it answerable for that mean.
"""

from swarm.chain.owner_statements import read_statement
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire


def read_owner_statements(signed: wire.Sealed, run: Run, roster: Roster, value_digest: bytes) -> wire.OwnerStatements:
    """Verify and decode a leader's answer about the value with this roster and digest.

    Raises:
        ProtocolError: That leader has not signed it for this value, or it is malformed.
    """
    shown = wire.unseal(signed, wire.OwnerStatements)
    if (signed.author, shown.run_id, shown.value_digest) != (roster.ballot.leader, run.id, value_digest):
        raise ProtocolError("owners' statements from another peer than the leader, or about another value")
    are_chunks = all(0 <= chunk < run.grid.chunks for chunk in shown.chunks)
    if not are_chunks or len(shown.chunks) != len(shown.statements):
        raise ProtocolError("owners' statements that do not fit their chunks")
    return shown


def find_unsigned_result(shown: wire.OwnerStatements, run: Run, value: Value, roster: Roster) -> str:
    """Describe the first result of a value that its statement does not cover, or return "" if there is none."""
    for chunk, signed in zip(shown.chunks, shown.statements, strict=True):
        fault = f"result for chunk {chunk} is not one that an owner has signed"
        try:
            statement = read_statement(signed, run.id)
        except ProtocolError:
            return fault
        subject = (statement.round, statement.roster, statement.chunk, statement.is_sum, statement.digest)
        expected_subject = (roster.round, roster.digest, chunk, False, value.chunk_digests[chunk])
        if signed.author not in roster.index or subject != expected_subject:
            return fault
    return ""
