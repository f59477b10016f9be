"""`tapestry bootstrap` for a draft: prints the invitations, and reports who is missing until all have signed.

A *draft* is a charter that is still waiting for the keys and signatures of its founding members.
"""

import hashlib
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec
from msgspec.structs import replace

from bootstrap.listening import invite_addresses
from bootstrap.signing import collect_signatures
from peers.cli.bootstrap.role import explain_unreachable
from peers.cli.output import print_message, print_result
from peers.founding.claims import member_cap_percent
from swarm.charter import files
from swarm.charter.checks import fold_name
from swarm.charter.documents import read_document, write_document
from swarm.charter.manifest import SecureSum
from swarm.charter.rules import SECURE_MEMBERS
from swarm.charter.signing import SignedCharter
from swarm.clock import unix_s
from swarm.errors import CharterError, TapestryError
from swarm.governance.draft import INVITATIONS_NAME, Draft, Invitee
from swarm.governance.invitations import VALID_DAYS
from swarm.governance.wording import who_is_missing
from swarm.net.invite import MAX_ADDRESSES, Invitation, Invite, encode
from swarm.node.discovery.network import Network


def open_draft(path: Path, reinvite: Sequence[str], without: Sequence[str]) -> Draft:
    """Load a draft. If too few members remain for its cap on a member's weight, give it the usual cap for that many."""
    try:
        return Draft(path, unix_s, reinvite, without)
    except CharterError:
        charter = files.read(path).charter
        members = _count_remaining(path, without)
        is_cap_too_low = members * charter.weights.cap < 1
        if not (without and is_cap_too_low) or members < 2 or isinstance(charter.aggregation, SecureSum):
            raise

    # `Draft` reads the charter from its file, so change that, and change it back if the draft is still refused.
    original = read_document(path, files.MAX_CHARTER_BYTES, CharterError)
    weights = replace(charter.weights, cap_percent=member_cap_percent(members, charter.quorum.faults))
    files.write(path, SignedCharter(charter=replace(charter, weights=weights)))
    try:
        draft = Draft(path, unix_s, reinvite, without)
    except TapestryError:
        write_document(path, original, CharterError)
        raise
    print_message(
        f"{members} members remain, so the cap on one member's weight rises from {charter.weights.cap_percent} % to "
        f"{weights.cap_percent} %"
    )
    return draft


def _count_remaining(path: Path, without: Sequence[str]) -> int:
    """Count the invited members that stay. The charter still lists those that an earlier start has dropped."""
    data = read_document(path.with_name(INVITATIONS_NAME), files.MAX_CHARTER_BYTES, CharterError)
    invited = {fold_name(invitee.name) for invitee in msgspec.json.decode(data, type=list[Invitee])}
    return len(invited - set(map(fold_name, without)))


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
