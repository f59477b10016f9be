"""`tapestry bootstrap` for a draft: prints the invitations, and reports who is missing until all have signed.

A *draft* is a charter that is still waiting for the keys and signatures of its founding members.
"""

import hashlib
from contextlib import AbstractAsyncContextManager

from bootstrap.listening import invite_addresses
from bootstrap.signing import collect_signatures
from peers.cli.bootstrap.role import explain_unreachable
from peers.cli.output import print_message, print_result
from swarm.charter.rules import SECURE_MEMBERS
from swarm.governance.draft import Draft
from swarm.governance.invitations import VALID_DAYS
from swarm.governance.wording import who_is_missing
from swarm.net.invite import MAX_ADDRESSES, Invitation, Invite, encode
from swarm.node.discovery.network import Network


async def serve_draft(
    draft: Draft, open_network: AbstractAsyncContextManager[Network], listen: str, *, as_json: bool
) -> None:
    """Print an invitation for each member, and collect their signatures until the draft is a signed charter."""
    async with open_network as network:
        peer_id = network.transport.peer_id
        offered = invite_addresses(peer_id, await network.transport.addresses(), network.outside)
        # The run has no id before its charter is complete, so the hash of this node's id stands in for it.
        invite = Invite(hashlib.sha256(peer_id.encode()).hexdigest(), offered.addresses[:MAX_ADDRESSES])
        invitations = {
            invitee.name: encode(Invitation(invite, invitee.name, invitee.country, invitee.secret))
            for invitee in draft.invitees
        }
        last_status: str | None = None

        def report() -> None:
            """Print the invitations at the first call, and who is missing whenever that changes."""
            nonlocal last_status
            if last_status is None:
                if offered.limits:
                    print_message(explain_unreachable(offered, listen))
                document = {"draft": True, "join": offered.addresses[0], "invitations": invitations}
                print_result(document, _format_invitations(invitations), as_json=as_json)

            status = who_is_missing(draft.statuses)
            if status != last_status:
                last_status = status
                print_message(status)

        await network.during(collect_signatures(draft, network.transport, report))
    print_message("all members have signed: the run begins")


def _format_invitations(invitations: dict[str, str]) -> str:
    if len(invitations) > SECURE_MEMBERS:
        lines = ["if a member declines or never comes, start this command again with --without NAME"]
    else:
        lines = ["if a member declines or never comes, found the run again with another one"]
    lines += [
        "if a member's line is lost or misused, --reinvite NAME replaces it",
        f"send each member its own line, in private. A line works for one member, within {VALID_DAYS} days, as "
        "`tapestry join INVITATION --data DIR`",
    ]
    lines += [f"{name}: tapestry join {text}" for name, text in invitations.items()]
    return "\n".join(lines)
