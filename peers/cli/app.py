"""Lists every command of `tapestry`, one line each.

Command modules import torch, transformers, hivemind and other slow modules inside their functions. So `--help` and the
document commands answer at once; a test checks that.
"""

import typer

from benchmarks import cli as bench
from peers.cli import (
    admit,
    audit,
    bootstrap,
    build,
    charter,
    corpus,
    data,
    demo,
    doctor,
    evaluate,
    exit,
    export,
    found,
    invite,
    join,
    keys,
    lineage,
    passport,
    pause,
    peer,
    sample,
    watch,
)
from peers.cli.output import TapestryGroup

app = typer.Typer(
    name="tapestry",
    cls=TapestryGroup,
    help="Train one shared model together with others, and keep your data at home.",
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


@app.callback()
def _root() -> None:  # pyright: ignore[reportUnusedFunction]
    """Train one shared model together with others, and keep your data at home."""


app.add_typer(keys.app, name="keys")
app.add_typer(charter.app, name="charter")
app.add_typer(passport.app, name="passport")
app.add_typer(audit.app, name="audit")
app.add_typer(bench.app, name="bench")
app.add_typer(build.app, name="build")
app.add_typer(corpus.app, name="corpus")
app.add_typer(data.app, name="data")
app.add_typer(lineage.app, name="lineage")
app.add_typer(exit.app, name="exit")
app.command("bootstrap")(bootstrap.bootstrap)
app.command("found")(found.found)
app.command("invite")(invite.invite)
app.command("join")(join.join)
app.command("admit")(admit.admit)
app.command("pause")(pause.pause)
app.command("resume")(pause.resume)
app.command("peer")(peer.peer)
app.command("export")(export.export)
app.command("sample")(sample.sample)
app.command("eval")(evaluate.evaluate)
app.command("demo")(demo.demo)
app.command("doctor")(doctor.doctor)
app.command("watch")(watch.watch)
app.command("dashboard")(watch.dashboard)
