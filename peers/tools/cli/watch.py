"""`tapestry watch` and `tapestry dashboard`: show a swarm, or the events in state folders, without taking part."""

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from peers.cli.output import JsonFlag, print_result

Address = Annotated[
    str | None,
    typer.Argument(metavar="[INVITE]", description="An invite, or the multiaddr or HOST[:PORT] of any node."),
]
Events = Annotated[
    Path | None,
    typer.Option("--events", description="Instead of a swarm: an events.jsonl, or a folder with some; no network."),
]
RunId = Annotated[str | None, typer.Option(description="Refuse any other run than this one.")]
Passport = Annotated[
    Path | None,
    typer.Option(description="Passport of an observer (or a peer), for what a run shows to its members only."),
]
IdentityKey = Annotated[Path | None, typer.Option(description="A member's key file, or the key of --passport.")]


def watch(
    address: Address = None,
    log: Events = None,
    run_id: RunId = None,
    passport: Passport = None,
    identity: IdentityKey = None,
    once: Annotated[
        bool, typer.Option("--once", description="Print the present state as text and end, as without a terminal.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """See a swarm in this terminal: members' scores, progress, alarms, peers, rounds, what crosses borders.

    It takes no part and can see no update. Without --identity a members' run shows its charter and DHT entries only.
    """
    from peers.tools.watch.app import WatchApp, as_text
    from peers.tools.watch.source import Source
    from swarm.platform.loop import run_selector_loop

    source = Source(address, log, run_id=run_id, passport=passport, identity=identity)
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    if once or as_json or not is_terminal:
        run_selector_loop(source.take_snapshot())
        view = source.scene.view
        text = msgspec.json.encode(view).decode() if as_json else as_text(view, source.name)
        print(text, flush=True)
        return
    app = WatchApp(source)
    run_selector_loop(app.run_async())
    app.raise_failure()


def dashboard(
    address: Address = None,
    port: Annotated[int, typer.Option(ge=0, le=65_535, description="Port on 127.0.0.1; 0 is any free one.")] = 8470,
    log: Events = None,
    run_id: RunId = None,
    passport: Passport = None,
    identity: IdentityKey = None,
    as_json: JsonFlag = False,
) -> None:
    """See a swarm on a web page of this machine; Ctrl+C stops it.

    The page is served on loopback only and loads nothing from elsewhere. It takes no part and can see no update.
    """
    from peers.machine.listening import url_of
    from peers.tools.dashboard.server import open_port, serve
    from peers.tools.watch.source import Source
    from swarm.platform.loop import run_selector_loop

    source = Source(address, log, run_id=run_id, passport=passport, identity=identity)
    listening = open_port(port)
    url = url_of(listening)
    print_result({"url": url}, f"{url}  (Ctrl+C to stop)", as_json=as_json)
    run_selector_loop(serve(source.scene, listening, source.watch))
