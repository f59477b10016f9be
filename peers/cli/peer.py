"""`tapestry peer`: takes part in a run with this machine."""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from peers.cli.arguments import AnnounceOption
from peers.cli.output import JsonFlag, show
from swarm.node.paths import DEFAULT_DISK_GB, default_state

if TYPE_CHECKING:
    from swarm import events


def peer(
    join: Annotated[
        list[str] | None,
        typer.Option(help="Multiaddr of a bootstrap node or of any peer, ending in /p2p/<peer id>. Repeat for more."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            help="Folder of text with a policy.toml; `tapestry data show` lists it. The run's own text if left out."
        ),
    ] = None,
    data_disk: Annotated[
        float, typer.Option(metavar="GB", min=0.001, help="Room on the disk for the run's own text.")
    ] = DEFAULT_DISK_GB,
    jurisdiction: Annotated[
        str | None,
        typer.Option(help="ISO 3166 code whose law applies to the data; open runs only (else the passport's)."),
    ] = None,
    policy: Annotated[
        Path | None, typer.Option(help="Policy file that labels the data, instead of the folder's.")
    ] = None,
    passport: Annotated[Path | None, typer.Option(help="Passport that a member issued to this peer.")] = None,
    identity: Annotated[Path | None, typer.Option(help="Key file; made in the state folder if left out.")] = None,
    state: Annotated[
        Path | None, typer.Option(help="State folder, one per peer; ~/.local/state/tapestry/default if left out.")
    ] = None,
    listen: Annotated[
        list[str] | None, typer.Option(help="Multiaddr to listen on; any free TCP port if left out.")
    ] = None,
    announce: AnnounceOption = None,
    max_rounds: Annotated[
        int | None, typer.Option(min=1, help="Stop when the Shared Base has reached this round.")
    ] = None,
    adopt: Annotated[
        Path | None,
        typer.Option(help="Folder of the model that the run began from: its weights and tokenizer are not downloaded."),
    ] = None,
    checkpoints: Annotated[
        int, typer.Option(min=1, help="States of past rounds kept on disk: one to go on from, and those before it.")
    ] = 2,
    archive: Annotated[
        bool, typer.Option("--archive", help="Keep all rounds' means and state 0, so that the run can be replayed.")
    ] = False,
    restart: Annotated[
        Path | None,
        typer.Option(help="Founders' restart to take and to hand to others (see `tapestry charter restart`)."),
    ] = None,
    run_id: Annotated[str | None, typer.Option(help="Refuse any other run than this one.")] = None,
    trainer: Annotated[
        str | None,
        typer.Option(
            help="Command of your own training script, which calls swarm.join(); confined like the built-in one."
        ),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the order in which data is drawn.")] = 0,
    threads: Annotated[int, typer.Option(min=1, help="CPU threads of the trainer.")] = 1,
    device: Annotated[
        Literal["auto", "cpu", "cuda", "mps", "xpu"],
        typer.Option(help="What the trainer computes on; the accelerator where there is one, which then has to start."),
    ] = "auto",
    devices: Annotated[
        int | None,
        typer.Option(min=1, max=64, help="How many of them; all accelerators if left out. They train one model."),
    ] = None,
    split: Annotated[
        Literal["auto", "whole", "parts"],
        typer.Option(help="What each of several devices has of the model: all of it, where that fits."),
    ] = "auto",
    inner_state: Annotated[
        Literal["full", "8bit"],
        typer.Option(help="What the inner AdamW keeps of gradients: 8 bits take a quarter of the memory."),
    ] = "full",
    metrics: Annotated[
        str | None, typer.Option(help="Serve this peer's figures for Prometheus, such as 127.0.0.1:9100.")
    ] = None,
    sink: Annotated[
        list[str] | None,
        typer.Option(
            help="wandb:PROJECT or trackio:PROJECT: tell a metrics service this peer's own figures of each round, if "
            "the policy's figures_to names its address. Repeat for more."
        ),
    ] = None,
    anyway: Annotated[
        bool, typer.Option("--anyway", help="Start even if this machine is too small for the run.")
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Take part in a run: train on your text or the run's, average with the others, and keep the Shared Base.

    The charter and the Shared Base are fetched from the swarm and verified. Ctrl+C leaves cleanly.
    """
    from peers.cli.before_peer import Typed, check_ready

    check_ready(  # before anything slow is imported
        Typed(
            join=join or (),
            listen=listen or (),
            announce=announce or (),
            data=data,
            policy=policy,
            jurisdiction=jurisdiction,
            passport=passport,
            identity=identity,
            state=state,
            adopt=adopt,
        )
    )
    assert join, "it is ready"

    from rich.console import Console

    from peers.models.locate import resolve
    from peers.running.taking_part import Settings, Summary, prepare, what_is_left
    from peers.watch.metrics import Metrics, parse_endpoint

    endpoint = None if metrics is None else parse_endpoint(metrics)
    console = Console(stderr=as_json)
    folder = state or default_state()
    prepared = prepare(
        Settings(
            join=join,
            data=data,
            data_disk_gb=data_disk,
            state=folder,
            policy=policy,
            jurisdiction=jurisdiction,
            passport=passport,
            identity=identity,
            listen=listen or (),
            announce=announce or (),
            max_rounds=max_rounds,
            adopt=None if adopt is None else resolve(adopt, weights=False).folder,
            checkpoints=checkpoints,
            archive=archive,
            restart=restart,
            run_id=run_id,
            trainer=trainer,
            seed=seed,
            threads=threads,
            device=device,
            devices=devices,
            split=split,
            inner_state=inner_state,
            sinks=sink or (),
            anyway=anyway,
        ),
        console,
    )

    from peers.running.live import LiveView

    summary = Summary()

    def take(stamped: "events.Stamped") -> None:
        summary.see(stamped.event)
        view.show(stamped)
        if figures is not None:
            figures.see(stamped)

    running = prepared.peer(take)

    def stop(number: int, frame: object) -> None:
        running.stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    with ExitStack() as stack:
        figures = stack.enter_context(Metrics(endpoint)) if endpoint is not None else None
        view = stack.enter_context(LiveView(console))
        running.run()
    said = {**summary.fields, "shared_base": None if running.exported is None else str(running.exported)}
    show(said, what_is_left(folder, summary.round, running.exported), as_json=as_json)
    sys.stdout.flush()
