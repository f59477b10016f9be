"""`tapestry run invite` and `tapestry run leave`: members come and go."""

import secrets
from functools import partial
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_message
from peers.cli.run.enacting import open_steering
from peers.cli.run.visit import (
    InviteArgument,
    KeyOption,
    Outcome,
    Visit,
    YesFlag,
    check_member,
    fetch_board,
    should_ask,
    visit_run,
)
from swarm.charter import proposal
from swarm.charter.checks import fold_name
from swarm.charter.epochs import Rules
from swarm.charter.manifest import SecureSum
from swarm.charter.revocation import LEAVES, Revocation, SignedRevocation
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import CharterError, NetworkError, StateError
from swarm.identity.peer_id import PeerId


def invite(
    invite: InviteArgument,
    member: Annotated[str, typer.Argument(metavar="NAME=COUNTRY", help="The new member, and where its text is.")],
    identity: KeyOption,
    as_json: JsonFlag = False,
) -> None:
    """Invite a new member. When it has typed the printed line, the members admit it with `tapestry run sign`."""
    from swarm.governance.invitations import VALID_DAYS
    from swarm.net.invite import SECRET_BYTES, Invitation, decode, encode

    (name, country), secret = arguments.parse_member_country(member, "the member"), secrets.token_bytes(SECRET_BYTES)
    outcome = visit_run(invite, identity, check_member, partial(post_invitation, name, country, secret))
    text = encode(Invitation(decode(invite), name, country, secret))
    outcome.add(
        f"send this line in private. It works within {VALID_DAYS} days, as `tapestry join INVITATION --data DIR`",
        f"{name}: tapestry join {text}",
        f"when {name} has come, every member's screen shows the proposal, and the line that signs it",
        invitation=text,
    )
    outcome.show(as_json=as_json)


async def post_invitation(name: str, country: str, secret: bytes, at: Visit) -> Outcome:
    from swarm.governance.board import MAX_OPEN_A_MEMBER
    from swarm.governance.invitations import VALID_S, admitting, fingerprint, ticket_of
    from swarm.net import wire

    rules, ticket, entrance = (await open_steering(at)).rules, ticket_of(secret).peer_id, at.entrance
    charter, rule = rules.charter, rules.charter.aggregation
    if charter.quorum.kind == "committee":
        raise CharterError(
            "this run has a lone founder: `tapestry admit` lets machines in, and "
            "`found --member` founds a run of several members"
        )
    admitting(rules, name, country, ticket)  # refuses now what the members could not sign later
    left = next((each.key for each in charter.members if fold_name(each.name) == fold_name(name)), "")
    invited = wire.Invited(rules.run_id, name, country, ticket, int(at.wall_clock()) + VALID_S, left)
    if not await (await fetch_board(at, rules)).publish(wire.seal(at.key, invited), entrance.caller, entrance.seeds):
        raise NetworkError(
            "the invite's node has not taken the invitation: it needs release 0.10, both clocks must be right, and a "
            f"member may have {MAX_OPEN_A_MEMBER} open proposals and invitations"
        )
    outcome = Outcome({"run_id": rules.run_id, "name": name, "country": country, "expires": invited.expires})
    shown = fingerprint(rules.digest)
    outcome.add(f"{name} must see the fingerprint {shown}: compare it in a call", fingerprint=shown)
    is_masked = isinstance(rule, SecureSum) and rule.across_regions
    if not (charter.region_of(country) or is_masked or charter.reduce.single_update_may_cross):
        least = charter.reduce.min_members
        outcome.add(f"warning: {country} becomes a new region, and a region's updates count only with {least} members")
    return outcome


def leave(invite: InviteArgument, identity: KeyOption, yes: YesFlag = False, as_json: JsonFlag = False) -> None:
    """Leave the run as a member. Nobody else has to agree. Your peers write their newest model, and end."""
    if should_ask(yes=yes):
        for line in visit_run(invite, identity, check_member, cost_of_leaving):
            print_message(line)
        typer.confirm("only a new invitation can bring you back. Leave the run?", abort=True, err=True)
    visit_run(invite, identity, check_member, leave_run).show(as_json=as_json)


async def cost_of_leaving(at: Visit) -> list[str]:
    return _costs((await open_steering(at)).rules, at.key.peer_id)


async def leave_run(at: Visit) -> Outcome:
    steering, key = await open_steering(at), at.key.peer_id
    rules, voters = steering.rules, steering.end.voter_set
    name = next(each.name for each in rules.charter.members if each.key == key)
    if len(rules.voters) == 1:
        raise StateError("you are the only member: `tapestry run finish` ends the run")
    if not voters.has_quorum(voters.voters - {peer for peer, member in voters.members if member == name}):
        raise StateError(
            "the others would have no quorum without your peers: stop them with Ctrl+C while another member's peer "
            "runs, which hands their votes over. Then type this line again"
        )
    document = SignedRevocation(revocation=Revocation(run_id=rules.run_id, key=key, reason=LEAVES))
    # It cannot wait for the record, since peers refuse this visit from now on.
    await steering.deliver([proposal.encode(proposal.add_signature(document, rules, at.key))])
    outcome = Outcome({"run_id": rules.run_id, "left": name, "members": len(rules.voters) - 1})
    outcome.add(f"{name} has left the run. Its peers end, and keep the model, the records and their ledgers")
    outcome.add(*_costs(rules, key))
    return outcome


def _costs(rules: Rules, key: PeerId) -> list[str]:
    """To the others, if this member leaves. Founders stay founders, since a restart verifies from the charter alone."""
    founders, lines = rules.charter.founders, list[str]()
    if isinstance(rules.charter.aggregation, SecureSum) and len(rules.voters) <= SECURE_MEMBERS:
        lines.append("secure sums need three members, so training pauses until the others invite a new one")
    if key in founders.keys:
        staying = sum(each != key and not rules.revoked.has_key(each) for each in founders.keys)
        when = "from now on" if staying < founders.threshold else "if more of them leave"
        lines.append(
            f"keep your key: a rollback or a recovery needs {founders.threshold} founders, and {staying} stay. So "
            f"{when}, one that has left must sign its file with `tapestry charter restart sign`"
        )
    return lines
