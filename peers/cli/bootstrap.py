"""`tapestry bootstrap`: the well-known address of a run."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.output import JsonFlag, show
from peers.running.options import ANNOUNCE_HELP
from swarm.node.paths import BOOTSTRAP_KEY_NAME, IDENTITY_NAME

if TYPE_CHECKING:
    from bootstrap.node import BootstrapNode
    from swarm.net.offered import Offered

_EVERYWHERE = "/ip4/0.0.0.0/tcp/31337"


def bootstrap(
    charter: Annotated[Path, typer.Option(help="The signed charter; its state 0 file is looked for beside it.")],
    listen: Annotated[str, typer.Option(help="Multiaddr to listen on; port 0 is any free one.")] = _EVERYWHERE,
    announce: Annotated[list[str] | None, typer.Option(metavar="HOST[:PORT]", help=ANNOUNCE_HELP)] = None,
    identity: Annotated[
        Path | None,
        typer.Option(
            help="Key file; keep it, and the address stays the same. If left out, the one that `tapestry found` put "
            "beside the charter, or one made in --state."
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            help="Folder for the key, the votes of a witness and the ledger; one per run in ~/.local/state/tapestry if "
            "left out."
        ),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR",
            help="A corpus of the charter to give to peers, unless it is where `found` saw it. Repeat for more.",
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Run a bootstrap node: the way into a run's DHT. It serves the charter and coordinates nothing.

    Prints its multiaddr, and the line with which others join. Then serves until Ctrl+C.
    """
    import asyncio

    import uvloop

    from bootstrap.node import BootstrapNode, Entrance
    from peers.cli.bootstrap_place import place_of
    from peers.cli.invite import invite_to
    from swarm import events
    from swarm.charter import files
    from swarm.identity.key import Identity
    from swarm.net.addresses import parse_listen_address
    from swarm.net.offered import parse_announced
    from swarm.node.heap import keep_freed_chunks, leave_imports_out_of_collections

    keep_freed_chunks()
    leave_imports_out_of_collections()
    address = parse_listen_address(listen)
    chosen = parse_announced(announce or ())
    signed = files.read(charter)
    folder = state or place_of(signed.charter)
    folder.mkdir(parents=True, exist_ok=True)
    founded = charter.with_name(BOOTSTRAP_KEY_NAME)
    key = identity or (founded if founded.exists() else folder / IDENTITY_NAME)
    if identity is None:
        Identity.load_or_make(key)

    def log(event: events.AnyEvent) -> None:
        match event:
            case events.FrameRefused():
                print(f"refused a frame of {event.peer}: {event.reason}", file=sys.stderr, flush=True)
            case events.LedgerForked():
                print(f"the ledger of {event.peer} is not the one it had signed: {event.reason}", file=sys.stderr)
            case events.Note():
                print(event.text, file=sys.stderr, flush=True)
            case _:
                pass

    def open_door(entrance: Entrance) -> None:
        offered = entrance.offered
        join, invite = offered.addresses[0], invite_to(entrance.run_id, offered)
        document = {"join": join, "run_id": entrance.run_id, "serves_state_0": entrance.serves_state_0}
        notes = [
            "serves the charter" + (" and state 0" if entrance.serves_state_0 else "; no state 0 file lies beside it")
        ]
        notes += [f"gives the shards of {each.name}" for each in served]
        if entrance.is_witness:
            notes.append("votes as a witness")
        if offered.limits:
            print(f"{offered.limits}: {_remedy(offered)}", file=sys.stderr, flush=True)
        show(
            document | {"witness": entrance.is_witness, "invite": invite, "corpora": [str(each) for each in served]},
            f"{join}\nrun {entrance.run_id}: {', '.join(notes)}. Ctrl+C to stop.\n"
            f"others take part with this line:\ntapestry join {invite}",
            as_json=as_json,
        )

    node = BootstrapNode(charter=charter, identity=key, state=folder, listen=address, chosen=chosen, sink=log)
    served = _serve_corpora(node, charter, corpus or [])
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(node.run(open_door))


def _serve_corpora(node: "BootstrapNode", charter: Path, typed: list[Path]) -> list[Path]:
    """Hands the node the typed corpora, and the others that `found` has noted. Returns their folders."""
    from peers.data.progress import shown_reading
    from peers.data.shards.sharing import as_served
    from peers.founding.corpora import noted_place

    named, served = node.charter_now.data.corpora, dict[str, Path]()

    def serve(folder: Path) -> None:
        with shown_reading(folder) as progress:
            corpus = as_served(folder, named, progress)
        node.serve(corpus)
        served[corpus.digest] = folder

    for folder in typed:
        serve(folder)
    for corpus in named:
        if corpus.digest not in served and (folder := noted_place(charter, corpus)) is not None:
            serve(folder)
        if corpus.digest not in served:
            print(f"corpus {corpus.name} is not here, and peers may wait for it: give --corpus DIR", file=sys.stderr)
    return list(served.values())


def _remedy(offered: "Offered") -> str:
    """A remedy for a node whose own addresses do not reach other peers."""
    from multiaddr import Multiaddr

    from swarm.net.addresses import Reaches

    if offered.reaches in (Reaches.CONTAINERS, Reaches.MACHINE):
        return f"--listen {_EVERYWHERE} lets in others"
    port = Multiaddr(offered.addresses[0]).value_for_protocol("tcp")
    return f"forward the router's TCP port {port} to this machine, and give its address or name with --announce"
