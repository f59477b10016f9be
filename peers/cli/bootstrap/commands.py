"""Declares the options of `tapestry bootstrap`, which starts the server at a run's well-known address.

`server.py` does the work. It is imported only when the command runs, so that `--help` stays quick.
"""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.by_address import resolve_server_joins
from peers.cli.long_work import FinalModel
from peers.cli.output import JsonFlag
from peers.running import options
from swarm.node.lifecycle import paths


def bootstrap(
    final_model: FinalModel,
    charter: Annotated[
        Path | None, typer.Option(description="The charter or its draft, with its initial weights beside it.")
    ] = None,
    listen: Annotated[
        str, typer.Option(description="Multiaddr to listen on; port 0 is any free one.")
    ] = paths.BOOTSTRAP_ADDRESS,
    announce: Annotated[
        list[str] | None, typer.Option(metavar="HOST[:PORT]", description=options.ANNOUNCE_HELP)
    ] = None,
    forward_port: Annotated[bool, typer.Option("--forward-port", description=options.FORWARD_HELP)] = False,
    identity: Annotated[
        Path | None,
        typer.Option(
            description="Key file; keep it, and the address stays the same. "
            "If left out, the one that `tapestry found` put "
            "beside the charter, or one made in --state."
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            description="Folder for the key, the model, votes and the ledger; one per run in "
            "~/.local/state/tapestry if "
            "left out."
        ),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR",
            description="A corpus of the charter to give to peers, unless it is where `found` saw it. Repeat for more.",
        ),
    ] = None,
    adopt: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL", description="The frozen weights to give to peers, unless they are where `found` saw them."
        ),
    ] = None,
    join: Annotated[
        list[str] | None,
        typer.Option(
            metavar="INVITE",
            description="Be a second server of the run with this invite or address. "
            "With --charter: fetch a lost state.",
        ),
    ] = None,
    checkpoint_disk: Annotated[
        float | None, typer.Option(metavar="GB", description=options.CHECKPOINT_DISK_HELP)
    ] = None,
    memory_gb: Annotated[float | None, typer.Option(metavar="GB", description=options.MEMORY_HELP)] = None,
    stay: Annotated[
        bool,
        typer.Option(
            "--stay", description="Give out the model after the run's finish, until Ctrl+C. A terminal implies it."
        ),
    ] = False,
    no_stay: Annotated[
        bool, typer.Option("--no-stay", description="Exit at the run's finish, even in a terminal.")
    ] = False,
    hook: Annotated[
        str | None,
        typer.Option(
            metavar="COMMAND|URL",
            envvar="TAPESTRY_HOOK",
            description="Gets alarms, pauses and the coming decay: a command as text on its input, "
            "a URL as a JSON POST.",
        ),
    ] = None,
    plain: Annotated[
        bool,
        typer.Option("--plain", description="Only let peers in: keep no model, and do not vote. It is remembered."),
    ] = False,
    anyway: Annotated[
        bool,
        typer.Option(
            "--anyway",
            description="Be an auxiliary peer even on a small machine, with a new state folder, or after --plain.",
        ),
    ] = False,
    reinvite: Annotated[
        list[str] | None, typer.Option(metavar="NAME", description="For a draft: replace this member's invitation.")
    ] = None,
    without: Annotated[
        list[str] | None, typer.Option(metavar="NAME", description="For a draft: continue without this member.")
    ] = None,
    verbose: Annotated[
        bool,
        typer.Option("--verbose", description="Also print what the node serves, further commands, and every round."),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a bootstrap node: the way into a run's DHT. It serves the charter, the corpora and the model.

    In a single founder's run it is an auxiliary peer: it averages, votes, and keeps the model while all others are off.
    Prints its multiaddr, and the line with which others join. Then serves until Ctrl+C.

    With `--join INVITE` in place of `--charter` it is a second server, which copies the run's text and checkpoints.

    For a draft of `found --member`, it first prints each member's invitation, and collects their signatures.
    """
    from peers.cli.bootstrap.server import BootstrapOptions, run_server

    given = BootstrapOptions(
        charter=charter,
        listen=listen,
        announce=announce or [],
        forward_port=forward_port,
        identity=identity,
        state=state,
        corpus=corpus or [],
        adopt=adopt,
        join=resolve_server_joins(join or [], has_charter=charter is not None),
        checkpoint_disk=checkpoint_disk,
        memory_gb=memory_gb,
        stay=stay,
        no_stay=no_stay,
        hook=hook,
        plain=plain,
        anyway=anyway,
        reinvite=reinvite or [],
        without=without or [],
        verbose=verbose,
        as_json=as_json,
    )
    run_server(given, final_model)
