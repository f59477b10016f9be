"""`tapestry bootstrap` for a draft: prints the invitations, and reports who is missing until all have signed."""

import hashlib
from contextlib import AbstractAsyncContextManager

from bootstrap.node import offered_by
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
    draft: Draft, opening: AbstractAsyncContextManager[Network], listen: str, *, as_json: bool
) -> None:
    async with opening as network:
        me, said = network.transport.peer_id, list[str]()
        offered = offered_by(me, await network.transport.addresses(), network.outside)
        invite = Invite(hashlib.sha256(me.encode()).hexdigest(), offered.addresses[:MAX_ADDRESSES])
        made = {each.name: encode(Invitation(invite, each.name, each.country, each.secret)) for each in draft.invitees}
        lines = [
            f"send each member its own line, in private. A line works for one member, within {VALID_DAYS} days, as "
            "`tapestry join INVITATION --data DIR`",
            *(f"{name}: tapestry join {text}" for name, text in made.items()),
            "if a member declines or never comes, start this command again with --without NAME"
            if len(made) > SECURE_MEMBERS
            else "if a member declines or never comes, found the run again with another one",
            "if a line is lost or misused, --reinvite NAME replaces it",
        ]

        def report() -> None:
            if not said:
                if offered.limits:
                    print_message(explain_unreachable(offered, listen))
                document = {"draft": True, "join": offered.addresses[0], "invitations": made}
                print_result(document, "\n".join(lines), as_json=as_json)
            if [missing := who_is_missing(draft.statuses)] != said:
                said[:] = [missing]
                print_message(missing)

        await network.daemon.during(collect_signatures(draft, network.transport, report))
    print_message("all members have signed: the run begins")
