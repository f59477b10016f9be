"""Drafts the charter of a *successor*: a run with the members and rules of another, which starts from that one's model.

The members sign the draft with new keys, as in any run of invited members. The charter's `run.predecessor` names the
record that it continues from, so the members' signatures also cover that link.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from swarm.chain.position import ChainPosition
from swarm.charter.epochs import Rules
from swarm.charter.faults import max_faults
from swarm.charter.manifest import Charter, Governance, Predecessor, RateDecay
from swarm.charter.member_cap import weights_for_remaining
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.governance.draft import membership_tables
from swarm.identity.key import Identity


def draft_successor(
    rules: Rules, position: ChainPosition, *, names: Sequence[str], tokens: int, state_digest: str, now_s: int
) -> Charter:
    """Return the draft, with placeholders for the members' keys. Raises `CharterError` if it would be invalid.

    Args:
        rules: The newest rules of the earlier run.
        position: The point in that run's chain whose Shared Base becomes round 0.
        names: The members to invite.
        tokens: The tokens that the earlier run had counted by then.
        state_digest: The digest of that base with a new outer optimizer.
    """
    old = rules.charter
    placeholder_keys = {name: (Identity.generate().peer_id, Identity.generate().peer_id) for name in names}
    members, founders, genesis = membership_tables(placeholder_keys)

    # With a plan that is spent already, the new run would rest as soon as it has begun.
    rests_after_plan = old.run.rests_after_plan and tokens < old.lr_decay.tokens
    run = replace(
        old.run,
        created=now_s,
        expires=now_s + old.run.expires - old.run.created,
        final_rounds=0,
        scoring_seconds=0,
        page="",
        rests_after_plan=rests_after_plan,
        predecessor=Predecessor(run_id=rules.run_id, round=position.round, record=position.digest.hex()),
    )
    faults = min(old.quorum.faults, max_faults(len(members)))

    charter = replace(
        old,
        run=run,
        training=replace(old.training, min_round_tokens=0),
        model=replace(old.model, state_digest=state_digest),
        lr_decay=_remaining_decay(old.lr_decay, position.round, tokens),
        weights=weights_for_remaining(old.weights, len(members), faults),
        quorum=replace(old.quorum, faults=faults),
        governance=Governance(amend_threshold=min(old.governance.amend_threshold, len(members)), ordered_log=True),
        members=members,
        founders=founders,
        genesis=genesis,
    )
    charter = with_needs(charter)
    check_charter(charter)
    return charter


def _remaining_decay(decay: RateDecay, rounds: int, tokens: int) -> RateDecay:
    """Return a schedule that ends where the earlier run's would have, after it has used these rounds and tokens."""
    if decay.tokens:
        decay = replace(decay, tokens=max(1, decay.tokens - tokens))
    if decay.from_round:
        start = max(1, decay.from_round - rounds)
        end = decay.from_round + decay.rounds - rounds
        decay = replace(decay, from_round=start, rounds=max(1, end - start))
    return decay
