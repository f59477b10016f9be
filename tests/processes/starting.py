"""Starts peers and bootstrap nodes that listen on the loopback interface, and kills them when their test ends."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.processes.commands import COMMAND, Peer, RunningCommand, arguments_of
from tests.processes.conftest import LOOPBACK


def start_peer(
    cleanup: ExitStack,
    state: Path,
    *options: object,
    subcommand: str = "peer",
    command: Sequence[str] = COMMAND,
    environment: Mapping[str, str] | None = None,
) -> Peer:
    """Start `tapestry peer`, or another subcommand, on the state folder `state`. Closing `cleanup` kills it."""
    peer = Peer(state, *options, "--listen", LOOPBACK, subcommand=subcommand, command=command, environment=environment)
    cleanup.callback(peer.kill)
    return peer


def start_join(cleanup: ExitStack, state: Path, invite: str, *options: object) -> Peer:
    """Start `tapestry join INVITE`."""
    return start_peer(cleanup, state, invite, *options, subcommand="join")


def start_bootstrap(cleanup: ExitStack, state: Path, charter: Path | str, *options: object) -> Peer:
    """Start `tapestry bootstrap` for a charter, without waiting until it is up."""
    return start_peer(cleanup, state, "--charter", charter, *options, subcommand="bootstrap")


def start_printed_command(cleanup: ExitStack, state: Path, printed_command: str, *options: object) -> Peer:
    """Start a line `tapestry bootstrap ...` or `tapestry join ...` that another command has told its user to run."""
    subcommand, *printed_options = arguments_of(printed_command)
    return start_peer(cleanup, state, *printed_options, *options, subcommand=subcommand)


def start_script(cleanup: ExitStack, command: Sequence[str], *arguments: object) -> RunningCommand:
    """Start a program other than `tapestry`, such as a user's own training loop."""
    script = RunningCommand(*arguments, command=command)
    cleanup.callback(script.kill)
    return script
