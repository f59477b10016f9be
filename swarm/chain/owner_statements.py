"""Reads the statements that owners sign about their means, and decides which of them prove a fault.

With each mean of a chunk, its owner signs a *statement* (`wire.MeanMade`) with two measurements of that mean:

    rms         its root mean square, together with the `min_rms` and `max_rms` that the round allows
    agreement   <weighted average of the updates, mean> / <mean, mean>

The agreement is 1 for the true mean, 2 for a mean that was halved, and 0.5 for one that was doubled. If either
measurement is out of range, the statement is a *proof* of a fault, which anybody can check without the mean's bytes. An
owner does sign such proofs against itself, because faulty hardware corrupts a mean before the owner measures it.

A peer that receives a wrong mean refuses it, and passes the statement on when it joins the next attempt. The roster
carries the statement into the round's record. If it is a proof, its author is then *barred* from owning chunks for a
while.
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
_SCALED_DOWN_SHARE = 0.3
"""A mean above this share of `max_rms` may have been scaled down to the limit by an honest owner. That raises its
agreement, so `MAX_AGREEMENT` does not apply to it."""
_MAX_STATEMENT_BYTES = 1024
"""Enough for a statement with a bitmap over the largest roster."""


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
    """Return whether a statement's rms is outside its own limits, or its agreement cannot be honest."""
    may_be_scaled_down = statement.rms > _SCALED_DOWN_SHARE * statement.max_rms
    max_agreement = math.inf if may_be_scaled_down else MAX_AGREEMENT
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
