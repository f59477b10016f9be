"""Defines the frames with which peers follow a server that has moved, and tell it of a finish or a longer log."""

from typing import Annotated

import msgspec

from swarm.charter.epochs import RulesId
from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import MAX_ROUND, Frame, Sealed

MAX_FINISH_NOTICES = 64
_Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_ROUND)]


class ServerAddresses(Frame, frozen=True, forbid_unknown_fields=False):
    """A server's signed statement of the addresses that it puts into its invite, the best one first."""

    run_id: str
    addresses: tuple[str, ...]


class GetAddresses(Frame, frozen=True):
    """Asks a server, or any peer that knows it, where that server is. The answer is `AddressesAre` or `Missing`."""

    server: PeerId


class AddressesAre(Frame, frozen=True):
    """Delivers a server's signed `ServerAddresses`."""

    statement: Sealed


class FinishNotice(Frame, frozen=True, forbid_unknown_fields=False):
    """A peer's signed statement that it has committed the run's last round, and so has the final model."""

    run_id: str
    round: _Number
    term: _Number
    passport: bytes


class LogHead(Frame, frozen=True, forbid_unknown_fields=False):
    """A peer's signed statement that its records have carried this many governance documents, with this result."""

    run_id: str
    length: _Number
    rules: RulesId
    passport: bytes


class TellFinish(Frame, frozen=True):
    """Leaves the sender's signed `FinishNotice` with a server. The answer is `Missing`, or else `Refusal`."""

    notice: Sealed


class GetFinish(Frame, frozen=True):
    """Asks a server whether the run has finished. The answer is `FinishIs`."""


class FinishIs(Frame, frozen=True):
    """Delivers the signed `FinishNotice` statements that a server holds, which are none while the run continues."""

    notices: tuple[Sealed, ...] = ()
    """At most `MAX_FINISH_NOTICES`. The receiver ignores any further ones."""
