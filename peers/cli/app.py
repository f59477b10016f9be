"""Lists every command of `tapestry`, grouped by who needs it.

Command modules import torch, transformers, hivemind and other slow modules inside their functions. So `--help` and the
document commands answer at once; a test checks that.
"""

from collections.abc import Callable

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
    keys,
    lineage,
    page,
    passport,
    pause,
    peer,
    run,
    sample,
    watch,
)
from peers.cli.output import TapestryGroup

_HELP = """Train one language model with others over the internet, and keep your data at home.

Streaming DiLoCo without a coordinator: a Kademlia DHT, quantised all-reduce with error feedback, Paxos commits and \
a sandboxed trainer.
"""
_GROUPS: dict[str, dict[str, typer.Typer | Callable[..., None]]] = {
    "To try it": {"demo": demo.demo, "doctor": doctor.doctor, "bench": bench.app},
    "For volunteers": {"join": peer.join, "pause": pause.pause, "resume": pause.resume},
    "For founders": {
        "found": found.found,
        "bootstrap": bootstrap.bootstrap,
        "invite": invite.invite,
        "run": run.app,
        "page": page.page,
        "corpus": corpus.app,
    },
    "For members": {"admit": admit.admit, "keys": keys.app, "charter": charter.app, "passport": passport.app},
    "For operators": {
        "peer": peer.peer,
        "watch": watch.watch,
        "dashboard": watch.dashboard,
        "data": data.app,
        "exit": exit.app,
    },
    "For model users": {
        "export": export.export,
        "sample": sample.sample,
        "eval": evaluate.evaluate,
        "build": build.app,
    },
    "For auditors": {"audit": audit.app, "lineage": lineage.app},
}

app = typer.Typer(
    name="tapestry",
    cls=TapestryGroup,
    help=_HELP,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
for group, commands in _GROUPS.items():
    for name, command in commands.items():
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name, rich_help_panel=group)
        else:
            app.command(name, rich_help_panel=group)(command)
