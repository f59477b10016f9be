"""Reads the statements that owners sign about their means, and decides which of them prove a fault.

With each mean of a chunk, its owner signs a *statement* (`wire.MeanMade`). It gives the mean's root mean square `rms`,
the minimum `min_rms` and maximum `max_rms` that the round allows, and the mean's *agreement* with the updates:

    agreement = <weighted average of the updates, mean> / <mean, mean>

This is 1 for the true mean, 2 for a mean that was halved, and 0.5 for one that was doubled. If either figure is out of
range, the statement is a *proof* of a fault, which anybody can check without the mean's bytes. Proofs exist because an
owner with faulty hardware still measures and signs what it has computed (`swarm.reduce.inspector`).

A peer that has refused a mean passes the statement on in its next *join*, its signed request to enter a roster. The
roster carries it into the round's record, which bars the owner that signed a proof from owning chunks for a while.
"""

import math
from collections.abc import Iterable

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

BARRED_ROUNDS = 256
"""For how many rounds a proof bars its author from owning chunks. That is 21 hours at 300 s per round."""
MAX_REFUSED = 8
"""The maximum number of statements about refused means that one join or roster may carry."""
MIN_AGREEMENT = 0.55
MAX_AGREEMENT = 1.6
"""The range of an honest mean's agreement. Noise has 0, and a negated mean has -1 (`make lab NAME=lengths`)."""
_SCALED_FROM = 0.3
"""An honest owner scales an overlong mean down to the limit, which raises its agreement. So `MAX_AGREEMENT` does not
apply to a mean above this share of `max_rms`."""
_MAX_STATEMENT_BYTES = 512


def read_statement(signed: wire.Sealed, run_id: str) -> wire.MeanMade:
    """Verify and decode an owner's statement.

    Raises:
        ProtocolError: It is malformed, or its author has not signed it for this run.
    """
    if len(signed.payload) > _MAX_STATEMENT_BYTES:
        raise ProtocolError(f"an owner's statement of more than {_MAX_STATEMENT_BYTES} bytes")
    statement = wire.unseal(signed, wire.MeanMade)
    if statement.run_id != run_id:
        raise ProtocolError("an owner's statement of another run")
    if not 1 <= statement.round <= wire.MAX_ROUND:
        raise ProtocolError("an owner's statement of an impossible round")
    return statement


def read_statements(statements: tuple[wire.Sealed, ...], run_id: str) -> list[wire.MeanMade]:
    """Verify and decode the statements in a join or roster.

    Raises:
        ProtocolError: There are too many, or one of them is invalid.
    """
    if len(statements) > MAX_REFUSED:
        raise ProtocolError(f"more than {MAX_REFUSED} statements of refused owners")
    return [read_statement(signed, run_id) for signed in statements]


def is_proof(statement: wire.MeanMade) -> bool:
    """Return whether a statement's norm is outside its own limits, or its agreement cannot be honest."""
    may_be_scaled = statement.rms > _SCALED_FROM * statement.max_rms
    max_agreement = math.inf if may_be_scaled else MAX_AGREEMENT
    # Both conditions test for being in range, so that a NaN fails them.
    is_norm_honest = statement.min_rms <= statement.rms <= statement.max_rms
    is_agreement_honest = MIN_AGREEMENT <= statement.agreement <= max_agreement
    return not (is_norm_honest and is_agreement_honest)


def rounds_left(statement: wire.MeanMade, round_number: int) -> int:
    """Return for how many rounds after `round_number` a statement still counts.

    The result is at most `BARRED_ROUNDS`, even if a rollback has put the statement's round into the future.
    """
    return max(0, min(BARRED_ROUNDS, statement.round + BARRED_ROUNDS - round_number))


def convicted_owners(statements: Iterable[wire.Sealed], round_number: int) -> dict[PeerId, int]:
    """Return the authors of the proofs among verified statements, and for how many rounds each is barred."""
    barred: dict[PeerId, int] = {}
    for signed in statements:
        statement = wire.decode(signed.payload, wire.MeanMade)
        rounds = rounds_left(statement, round_number)
        if is_proof(statement) and rounds:
            barred[signed.author] = rounds
    return barred
