"""Verifies a signed join, which is a peer's request to take part in an attempt, and turns it into a `Participant`.

A leader reads each join when it arrives, and every peer reads it again in the roster. Validity depends only on the
signed bytes and the run's rules, never on the clock, so a roster that was valid once stays valid in the records.
"""

from swarm.chain.participant import MAX_BPS, MAX_HELD_OUT, MAX_HELD_OUT_AGE, Participant
from swarm.chain.run import Run
from swarm.chain.verdicts import newest_verdicts
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused
from swarm.charter.checks import MAX_NAME_CHARACTERS
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import PassportError, ProtocolError
from swarm.identity.peer_id import AuthorCache, PeerId
from swarm.net import wire
from swarm.sovereignty.privacy import find_fault
from swarm.vector.masks import KEY_BYTES

_CACHED_JOINS_PER_AUTHOR = 2
_MAX_CACHED_JOIN_BYTES = 4 * 1024
"""Longer joins are not cached. A join that reports a vote for a value is as long as that value."""


def read_join(sealed: wire.Sealed, run: Run) -> tuple[wire.Join, Participant]:
    """Decode a join, and check its signature, its passport and its figures. Valid joins are cached.

    The passport's expiry is checked elsewhere: against the clock when the join's stream is admitted and when the roster
    is closed, and against the other passports when a recorded roster is read.

    Raises:
        ProtocolError: The join is invalid.
    """
    if len(sealed.payload) > _MAX_CACHED_JOIN_BYTES:
        return _read_join(sealed, run)
    return _cached_read_join(sealed.author, sealed, run)


def _read_join(sealed: wire.Sealed, run: Run) -> tuple[wire.Join, Participant]:
    join = wire.unseal(sealed, wire.Join)
    if join.run_id != run.id:
        raise ProtocolError("a join for another run")
    participant = participant_of(sealed.author, join)
    _check_passport(participant, run)
    _check_figures(join, run)

    if join.is_auxiliary and join.contributes:
        raise ProtocolError("a join of an auxiliary peer with an update")
    # The verdicts of spot checks can take away a peer's weight and vote, so only a member's server may state them.
    if join.verdicts is not None and (participant.member == OPEN_MEMBER or not join.is_auxiliary):
        raise ProtocolError("a join with verdicts, from a peer that is no member's auxiliary peer")
    newest_verdicts([join.verdicts])  # raises if they are malformed
    return join, participant


_cached_read_join = AuthorCache(_read_join, max_authors=wire.MAX_PEERS, results_per_author=_CACHED_JOINS_PER_AUTHOR)


def _check_passport(participant: Participant, run: Run) -> None:
    """Check that the rules admit a participant's passport at the time when that passport began."""
    assert participant.passport is not None, "only compact entries have no passport"
    match run.rules.admit(participant.passport, participant.peer, participant.valid_from_s):
        case Refused(reason):
            raise ProtocolError(f"a join with a passport that is refused: {reason}")
        case Admitted(passport):
            if passport.role != "peer":
                raise ProtocolError("a join of an observer, who takes no part")
    if run.genesis_members.get(participant.peer, passport.member) != passport.member:
        raise ProtocolError("a join of a genesis peer with another member's passport than the charter says")


def _check_figures(join: wire.Join, run: Run) -> None:
    """Check that everything a join states is in range. Each condition is written so that a NaN fails it.

    `wire.MAX_ROUND` serves here as a general bound on large numbers.
    """
    if not 0 <= join.tokens <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible number of tokens")
    if not 0 <= join.tokens_per_s <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible pace")
    if join.privacy is not None:
        fault = find_fault(join.privacy)
        if fault is not None:
            raise ProtocolError(f"a join with an invalid statement of privacy: {fault}")
    if not (0 <= join.up_bps <= MAX_BPS and 0 <= join.down_bps <= MAX_BPS):
        raise ProtocolError("a join with an impossible rate")
    if not 0 <= join.reduce_s <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible deadline")
    if not 0 <= join.wanted_round_s <= wire.MAX_ROUND:
        raise ProtocolError("a join that asks for an impossible length of a round")

    needs_mask_key = run.secure is not None and join.contributes
    if len(join.mask_key) != (KEY_BYTES if needs_mask_key else 0):
        raise ProtocolError("a join without the mask key that the charter's aggregation takes, or with one too many")
    if len(join.leave_out) > (MAX_NAME_CHARACTERS if run.masks_in_groups else 0):
        raise ProtocolError("a join that asks to leave out an impossible member")
    if join.held_out is not None and not 0 <= join.held_out <= MAX_HELD_OUT:
        raise ProtocolError("a join with an impossible held-out loss")
    if not 0 <= join.held_out_age <= MAX_HELD_OUT_AGE:
        raise ProtocolError("a join with a held-out loss of an impossible age")
    if join.wants_momentum and not run.charter.has_momentum_on_request:
        raise ProtocolError("a join that asks for outer momentum, in a run that takes no such requests")
    if join.optimizer is not None:
        fault = join.optimizer.find_fault() if run.charter.has_declared_optimizer else "this run takes none"
        if fault is not None:
            raise ProtocolError(f"a join with an invalid optimizer: {fault}")


def participant_of(peer: PeerId, join: wire.Join) -> Participant:
    """Return the roster entry that a join asks for, without verifying anything.

    Raises:
        ProtocolError: The join's passport cannot be decoded.
    """
    try:
        signed = passports.decode(join.passport)
    except PassportError as error:
        raise ProtocolError(str(error)) from None
    passport = signed.payload
    return Participant(
        peer=peer,
        member=passport.member,
        region=passport.region,
        contributes=join.contributes,
        dialable=join.dialable,
        tokens=join.tokens,
        up_bps=join.up_bps,
        down_bps=join.down_bps,
        reduce_s=join.reduce_s,
        tokens_per_s=join.tokens_per_s,
        mask_key=join.mask_key,
        adds_noise=join.privacy is not None,
        valid_from_s=passport.not_before,
        expires_s=passport.expires,
        passport=signed,
        is_auxiliary=join.is_auxiliary,
        is_part_time=join.is_part_time,
        leaves=join.leaves,
        is_spent=join.is_spent,
        held_out=join.held_out,
        held_out_age=join.held_out_age,
        verdicts=join.verdicts,
        leave_out=join.leave_out,
        optimizer=join.optimizer,
        wants_momentum=join.wants_momentum,
        first_batches=join.first_batches,
        wanted_round_s=join.wanted_round_s,
    )


def is_still_admitted(sealed: wire.Sealed, run: Run) -> bool:
    """Return whether the rules of `run` still admit the passport of a verified join, regardless of its expiry."""
    signed = passports.decode(wire.decode(sealed.payload, wire.Join).passport)
    return isinstance(run.rules.admit(signed, sealed.author, signed.payload.not_before), Admitted)
