"""Lets commands take a server's address in place of an invite, by replacing it with one before they begin."""

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import update_wrapper
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from peers.cli.output import print_message
from peers.running.options import PeerOptions
from swarm.errors import UsageError
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_NAME, read_policy

if TYPE_CHECKING:
    from swarm.node.discovery.known_runs import RunAtAddress

_RunId = Annotated[str | None, typer.Option(description="Refuse any other run than this one. HOST:PORT needs it.")]


def resolve_peer_options(options: PeerOptions) -> "tuple[PeerOptions, RunAtAddress | None]":
    """Return a peer's options with invites in place of addresses, and the run at the argument's address, if any.

    That run is not remembered yet, because the user has still to agree to it.

    Raises:
        TapestryError: The address leads to no run or to the wrong one, or pins too little for these options.
    """
    from swarm.net.invite import encode
    from swarm.net.typed_address import is_address
    from swarm.node.discovery.resolver import find_run, is_host, require_pinned, resolve_hosts

    argument = [options.invite] if options.invite and is_address(options.invite) else []
    hosts = [text for text in options.join or () if is_host(text)]
    if not argument and not hosts:
        return options, None

    purpose = _needs_pinned_run(options)
    if purpose and options.run_id is None:
        for text in (*argument, *hosts):
            require_pinned(text, purpose, "--run-id")

    found = find_run(argument[0], print_message, options.run_id) if argument else None
    invite = options.invite if found is None else encode(found.invite)
    joins = resolve_hosts(options.join or (), print_message, options.run_id)
    # The run id has been checked, and may be a fingerprint, which the node would not take.
    return replace(options, invite=invite, join=joins or None, run_id=None), found


def _needs_pinned_run(options: PeerOptions) -> str:
    """Return what this peer must not entrust to a run that nothing pins, or "" if there is nothing."""
    if options.trainer or options.cluster:
        return "your own training loop"
    if options.data is None:
        return ""
    policy_file = options.policy or options.data / POLICY_NAME
    if policy_file.is_file() and all(dataset.label == Label.OPEN for dataset in read_policy(policy_file).datasets):
        return ""
    return "private data"


def resolve_server_joins(texts: list[str], *, has_charter: bool) -> list[str]:
    """Return the values of `bootstrap --join` with invites in place of hosts.

    A multiaddr is looked up only if nothing else names the run, because a server must start while another is down.
    """
    if not texts:
        return []
    from swarm.net.invite import encode
    from swarm.net.typed_address import is_address, is_multiaddr
    from swarm.node.discovery.resolver import resolve

    is_run_named = has_charter or not all(map(is_multiaddr, texts))
    joins: list[str] = []
    for text in texts:
        needs_lookup = not is_run_named if is_multiaddr(text) else is_address(text)
        joins.append(encode(resolve(text, print_message)) if needs_lookup else text)
    return joins


def with_pinned_address(command: Callable[..., None]) -> Callable[..., None]:
    """Let a command that signs take an address as its parameter `invite`, and give it the option `--run-id`."""

    def resolve_and_run(*, invite: str | None, run_id: str | None, **typed: Any) -> None:
        command(invite=_resolve_for_signing(invite, run_id), **typed)

    signature = inspect.signature(command)
    run_id = inspect.Parameter("run_id", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_RunId)
    update_wrapper(resolve_and_run, command)
    # Typer reads a command's options from its signature.
    cast(Any, resolve_and_run).__signature__ = signature.replace(parameters=[*signature.parameters.values(), run_id])
    return resolve_and_run


def _resolve_for_signing(argument: str | None, run_id: str | None) -> str | None:
    """Return an invite in place of an address. If the invite is left out, the argument may be a name or a file."""
    from swarm.net.invite import encode, is_invite
    from swarm.net.typed_address import is_unambiguous_address
    from swarm.node.discovery.resolver import require_pinned, resolve

    if run_id is None:
        if argument is None or not is_unambiguous_address(argument):
            return argument
        require_pinned(argument, "a command that signs", "--run-id")
    elif argument is None or not (is_unambiguous_address(argument) or is_invite(argument)):
        raise UsageError("--run-id goes with an invite or an address: give one, and write a host as HOST:PORT")
    return encode(resolve(argument, print_message, run_id))
