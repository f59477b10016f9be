"""`tapestry invite`: one string with which others join a run."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, print_message, print_result
from swarm.charter import files
from swarm.charter.signing import run_id, verify_charter

if TYPE_CHECKING:
    from swarm.net.invite import Invite
    from swarm.net.offered import OfferedAddresses


def invite(
    charter: Annotated[Path, typer.Option(description="The signed charter, such as a peer's STATE/charter.toml.")],
    address: Annotated[
        list[str],
        typer.Option(
            metavar="MULTIADDR",
            description="Multiaddr or HOST:PORT of any node; or an earlier invite. Repeat for more.",
        ),
    ],
    as_json: JsonFlag = False,
) -> None:
    """Print an invite: one string with which others join the run.

    It holds the run's id and the addresses, and is no secret. `tapestry bootstrap` prints one as well.
    """
    from swarm.net.addresses import parse_join_address
    from swarm.net.interfaces import bridged_hosts
    from swarm.net.invite import expand_invites
    from swarm.net.offered import offer_addresses
    from swarm.node.discovery.resolver import resolve_hosts

    run = run_id(verify_charter(files.read(charter)))
    entry_points = expand_invites(resolve_hosts(address, print_message, run), run)
    addresses = (str(parse_join_address(text)) for text in entry_points.addresses)
    offered = offer_addresses(addresses, bridged_hosts())
    text = encode_invite(run, offered)
    if offered.limits:
        print(f"{offered.limits}: others need an --address that they can dial", file=sys.stderr, flush=True)
    print_result({"invite": text, "run_id": run, "addresses": offered.addresses}, text, as_json=as_json)


def encode_invite(run_id: str, offered: "OfferedAddresses") -> str:
    """Return an invite with as many of the addresses as it can hold, first those that most machines can use."""
    from swarm.net.invite import MAX_ADDRESSES, Invite, encode

    return encode(Invite(run_id, offered.addresses[:MAX_ADDRESSES]))


def read_invite(text: str, key_file: Path | None) -> "tuple[Invite, Invite]":
    """Decode a command's invite, and tell the user if this machine's peer knows a newer one.

    Returns:
        The invite to show and to pass on, and one for dialling, which has the typed addresses too.

    Raises:
        UsageError: The text is no invite.
    """
    from peers.running.invites import current_invite, invite_to_dial
    from peers.running.messages import describe_move
    from swarm.net.invite import decode, encode

    typed = decode(text)
    current = current_invite(typed, key_file)
    if current != typed:
        print_message(describe_move(encode(current)))
    return current, invite_to_dial(typed, key_file)
