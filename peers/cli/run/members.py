"""`tapestry run invite` and `tapestry run leave`: members come and go."""

import secrets
from functools import partial
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_message
from peers.cli.run.access import InviteArgument, KeyOption, find_access, split_last_argument
from peers.cli.run.enacting import describe_training_stop, fetch_steering, open_steering
from peers.cli.run.visit import Outcome, Visit, YesFlag, check_member, fetch_board, should_ask, visit_run
from swarm.charter import proposal
from swarm.charter.checks import fold_name
from swarm.charter.epochs import Rules
from swarm.charter.faults import describe_faults, fault_tolerance
from swarm.charter.manifest import SecureSum
from swarm.charter.revocation import LEAVES, Revocation, SignedRevocation
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import CharterError, NetworkError, StateError
from swarm.identity.peer_id import PeerId


def invite(
    invite: InviteArgument = None,
    member: Annotated[
        str | None, typer.Argument(metavar="NAME=COUNTRY", description="The new member, and where its text is.")
    ] = None,
    identity: KeyOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Invite a new member. When it has typed the printed line, the members admit it with `tapestry run sign`."""
    from peers.running.invites import current_invite
    from swarm.governance.invitations import VALID_DAYS
    from swarm.net.invite import SECRET_BYTES, Invitation, decode, encode

    invite, member = split_last_argument(invite, member, "NAME=COUNTRY")
    name, country = arguments.parse_member_country(member, "the member")
    invite, identity = find_access(invite, identity, check_member)
    secret = secrets.token_bytes(SECRET_BYTES)
    outcome = visit_run(invite, identity, check_member, partial(post_invitation, name, country, secret))

    invitation = encode(Invitation(current_invite(decode(invite), identity), name, country, secret))
    outcome.add(
        f"send this line in private. It works within {VALID_DAYS} days, as `tapestry join INVITATION --data DIR`",
        f"{name}: tapestry join {invitation}",
        f"when {name} has come, every member's screen shows the proposal, and the line that signs it",
        invitation=invitation,
    )
    outcome.show(as_json=as_json)


async def post_invitation(name: str, country: str, secret: bytes, visit: Visit) -> Outcome:
    """Tell the invite's nodes to expect a new member. They get only a public key derived from the secret."""
    from swarm.governance.invitations import VALID_S, admission_amendment, fingerprint, ticket_of
    from swarm.governance.statements import MAX_OPEN_PER_MEMBER
    from swarm.net import wire

    steering = await open_steering(visit)
    rules = steering.rules
    charter = rules.charter
    # `found` gives this kind of quorum to the runs of a lone founder.
    if charter.quorum.kind == "committee":
        raise CharterError(
            "this run has a lone founder: `tapestry admit` lets machines in, and "
            "`found --member` founds a run of several members"
        )
    ticket = ticket_of(secret).peer_id
    # This refuses now what the members could not sign later.
    admission = admission_amendment(rules, name, country, ticket)
    stop = describe_training_stop(admission.amendment.charter, rules)
    if stop:
        raise CharterError(f"{name} is not invited: {country} is outside the run's region, and {stop}")

    # A member that has left may be invited again under its name. The invitation then names the key that it replaces.
    former_keys = [member.key for member in charter.members if fold_name(member.name) == fold_name(name)]
    former_key = former_keys[0] if former_keys else ""
    invited = wire.Invited(rules.run_id, name, country, ticket, int(visit.wall_clock()) + VALID_S, former_key)
    board = await fetch_board(visit, rules)
    holders = await board.publish(wire.seal(visit.key, invited), visit.entrance.caller, visit.entrance.seeds)
    if not holders:
        raise NetworkError(
            "the invite's node has not taken the invitation: it needs release 0.10, both clocks must be right, and a "
            f"member may have {MAX_OPEN_PER_MEMBER} open proposals and invitations"
        )

    outcome = Outcome({"run_id": rules.run_id, "name": name, "country": country, "expires": invited.expires})
    rules_fingerprint = fingerprint(rules.digest)
    outcome.add(
        f"{name} must see the fingerprint {rules_fingerprint}: compare it in a call", fingerprint=rules_fingerprint
    )
    is_masked_together = isinstance(charter.aggregation, SecureSum) and charter.aggregation.across_regions
    if not (charter.region_of(country) or is_masked_together or charter.reduce.single_update_may_cross):
        min_members = charter.reduce.min_members
        outcome.add(
            f"warning: {country} becomes a new region, and a region's updates count only with {min_members} members"
        )
    return outcome


def leave(
    invite: InviteArgument = None, identity: KeyOption = None, yes: YesFlag = False, as_json: JsonFlag = False
) -> None:
    """Leave the run as a member. Nobody else has to agree. Your peers write their newest model, and end."""
    invite, identity = find_access(invite, identity, check_member)
    if should_ask(yes=yes):
        for line in visit_run(invite, identity, check_member, cost_of_leaving):
            print_message(line)
        question = "only a new invitation or a recovery key can bring you back. Leave the run?"
        typer.confirm(question, abort=True, err=True)
    visit_run(invite, identity, check_member, leave_run).show(as_json=as_json)


async def cost_of_leaving(visit: Visit) -> list[str]:
    """Return what it would mean for the others if the visiting member left."""
    steering = await fetch_steering(visit)
    return _consequences_of_leaving(steering.rules, visit.key.peer_id)


async def leave_run(visit: Visit) -> Outcome:
    """Revoke the visiting member's own key, unless the run could not continue without it."""
    steering = await fetch_steering(visit)
    key = visit.key.peer_id
    rules = steering.rules
    name = next(member.name for member in rules.charter.members if rules.key_of(member) == key)
    if len(rules.member_keys) == 1:  # these are the members' keys, and not the peers that vote on rounds
        raise StateError("you are the only member: `tapestry run finish` ends the run")

    voter_set = steering.end.voter_set
    own_peers = {peer for peer, member in voter_set.members if member == name}
    # A finished run has no rounds in which to hand votes over, and a rollback would name new voters.
    if not voter_set.has_quorum(voter_set.voters - own_peers) and not await steering.finished_round():
        raise StateError(
            "the others would have no quorum without your peers: stop them with Ctrl+C while another member's peer "
            "runs, which hands their votes over. Then type this line again"
        )

    # The command cannot wait for the record, since peers refuse this visit from now on.
    document = SignedRevocation(revocation=proposal.new_departure(steering.end.rules, key))
    departure = proposal.encode(proposal.add_signature(document, rules, visit.key))
    warnings = steering.warnings_for(departure)
    await steering.deliver([departure])

    outcome = Outcome({"run_id": rules.run_id, "left": name, "members": len(rules.member_keys) - 1})
    outcome.add(f"{name} has left the run. Its peers end, and keep the model, the records and their ledgers")
    outcome.add(*_consequences_of_leaving(rules, key), *warnings)
    return outcome


def _consequences_of_leaving(rules: Rules, key: PeerId) -> list[str]:
    lines: list[str] = []
    if isinstance(rules.charter.aggregation, SecureSum) and len(rules.member_keys) <= SECURE_MEMBERS:
        lines.append("secure sums need three members, so training pauses until the others invite a new one")

    revoked = rules.revoked.plus(Revocation(run_id=rules.run_id, key=key, reason=LEAVES))
    if fault_tolerance(rules.charter, revoked).faults < fault_tolerance(rules.charter, rules.revoked).faults:
        lines.append(f"the others tolerate fewer faults: {describe_faults(rules.charter, revoked)}")

    # A founder stays a founder after leaving, since a restart is verified against the founding charter alone.
    founders = rules.charter.founders
    if key in rules.founder_keys:
        gone = {history.key for history in rules.founder_histories if revoked.has_member(history.member)}
        staying = len(set(rules.founder_keys) - gone)
        when = "from now on" if staying < founders.threshold else "if more of them leave"
        lines.append(
            f"keep your key: a rollback or a recovery needs {founders.threshold} founders, and {staying} stay. So "
            f"{when}, one that has left must sign its file with `tapestry charter restart sign`"
        )
    return lines
