"""Reads the statements of owners whose means were refused. Pure.

An owner signs the length of each mean together with its limits. If that length is outside them, the statement proves
the fault to anybody, without the mean's bytes. Rosters carry such statements, and records bar their authors.
"""

from collections.abc import Iterable

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

BARRED_ROUNDS = 256
"""Rounds for which a refused owner owns no chunks: 21 hours at 300 s a round."""
MOST_REFUSED = 8
"""Statements in one join or roster."""
_MOST_STATEMENT_BYTES = 512


def read_made(sealed: wire.Sealed, run_id: str) -> wire.MeanMade:
    """Decodes an owner's statement. Raises ProtocolError if its author has not signed it for this run."""
    if len(sealed.payload) > _MOST_STATEMENT_BYTES:
        raise ProtocolError(f"an owner's statement of more than {_MOST_STATEMENT_BYTES} bytes")
    made = wire.unseal(sealed, wire.MeanMade)
    if made.run_id != run_id:
        raise ProtocolError("an owner's statement of another run")
    if not 1 <= made.round <= wire.MAX_ROUND:
        raise ProtocolError("an owner's statement of an impossible round")
    return made


def read_refused(refused: tuple[wire.Sealed, ...], run_id: str) -> list[wire.MeanMade]:
    """Decodes the statements in a join or roster. Raises ProtocolError."""
    if len(refused) > MOST_REFUSED:
        raise ProtocolError(f"more than {MOST_REFUSED} statements of refused owners")
    return [read_made(sealed, run_id) for sealed in refused]


def is_proof(made: wire.MeanMade) -> bool:
    """Whether a statement's length is outside its own limits. NaN is."""
    return not made.least_rms <= made.rms <= made.most_rms


def rounds_left(made: wire.MeanMade, round_number: int) -> int:
    """Rounds after this one for which a statement counts. A rollback can put it into the future."""
    return max(0, min(BARRED_ROUNDS, made.round + BARRED_ROUNDS - round_number))


def convicted(refused: Iterable[wire.Sealed], round_number: int) -> dict[PeerId, int]:
    """The authors of the proofs among verified statements, with the rounds for which they are barred."""
    read = ((sealed.author, wire.decode(sealed.payload, wire.MeanMade)) for sealed in refused)
    return {peer: left for peer, made in read if is_proof(made) and (left := rounds_left(made, round_number))}
