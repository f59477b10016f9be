"""Defines the `tapestry demo` command, which runs the three-region pilot (`pilot.py`) on this machine."""

import signal
from pathlib import Path
from typing import Annotated, Literal

import typer

from peers.cli.output import JsonFlag, print_result


def demo(
    rounds: Annotated[
        int, typer.Option(ge=1, le=1000, description="Rounds to commit; with 5 or more a peer joins and one is killed.")
    ] = 25,
    out: Annotated[Path, typer.Option(description="Folder for the report and everything behind it.")] = Path(
        "tapestry-demo"
    ),
    seed: Annotated[int, typer.Option(ge=0, description="Seed of the initial weights and of the order of data.")] = 0,
    data: Annotated[
        Path | None,
        typer.Option(
            description="Instead of Debian texts: a folder with eu/, east-asia/, southeast-asia/, "
            "each with a policy.toml."
        ),
    ] = None,
    privacy: Annotated[
        Literal["dp", "secagg"] | None,
        typer.Option(
            description="A privacy tier for all text: dp trains under differential privacy, secagg "
            "masks inside each region, "
            "among three members."
        ),
    ] = None,
    build: Annotated[
        bool,
        typer.Option(
            "--build",
            description="In the end every region makes its own model, from the Shared Base and text that it kept.",
        ),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Run the pilot: three regions train one shared model on their own languages, with no coordinator.

    Fetches real text once, and starts a bootstrap node and three peers on loopback, under secure aggregation. Lets a
    fresh peer join, lowers the rate with `tapestry run set`, kills a peer with SIGKILL, and compares the Shared Base
    with each region training alone. The report is OUT/report.html.
    """
    from rich.console import Console

    from peers.demo.pilot import run_pilot
    from peers.demo.screen import Screen, result_tables
    from peers.demo.settings import Settings

    # Treat SIGTERM like Ctrl+C, so that the pilot stops its child processes on the way out.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    console = Console(stderr=as_json)
    settings = Settings(rounds=rounds, out=out.absolute(), seed=seed, data=data, privacy=privacy, build=build)
    with Screen(console, rounds) as screen:
        document = run_pilot(settings, screen)
    if not as_json:
        console.print(result_tables(document))
    print_result(document, f"report: {document['report']}", as_json=as_json)
