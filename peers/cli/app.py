"""Assembles the `tapestry` command from all its subcommands.

This is the only module of the core that imports the tools, the demo and the benchmarks.

Command modules import torch, transformers, hivemind and other slow modules inside their functions, so that `--help` and
the commands that only handle documents answer at once. A test checks this.
"""

import inspect
import textwrap
from collections.abc import Callable, Iterator
from functools import partial, update_wrapper
from typing import Annotated, Any, cast

import typer

from peers.cli import data, found, invite, keys, passport, pause, peer, run, service
from peers.cli.bootstrap import commands as bootstrap
from peers.cli.by_address import with_pinned_address
from peers.cli.charter import commands as charter
from peers.cli.corpus import commands as corpus
from peers.cli.name_clashes import REINSTALL, describe_name_clash, pin_benchmarks, pin_benchmarks_for_workers
from peers.cli.old_spellings import add_old_spellings
from peers.cli.output import TapestryGroup
from peers.cli.start import commands as start
from peers.demo.cli import demo
from peers.tools.cli import (
    audit,
    build,
    doctor,
    evaluate,
    exit,
    export,
    lineage,
    page,
    run_withdraw,
    status,
    successor,
    watch,
)
from peers.tools.cli.export import final_model
from swarm.errors import TapestryError, first_line
from swarm.platform.support import refuse_on_windows
from swarm.text.escaping import shell_word

MAIN_COMMANDS = {
    "demo": "watch a whole run on this machine",
    "doctor": "check what this machine can train",
    "start": "train a model on your text, and let others join",
    "join": "take part in a run, in this terminal",
    "service install": "take part in a run, in the background",
    "status": "see what this machine is doing and has contributed",
    "corpus pack": "prepare text for a run",
    "found": "create a new run",
    "bootstrap": "start the server through which peers find a run",
    "run finish": "end a run",
    "export": "save a run's model",
}
"""The commands that most people need, with their purposes. `--help` and the reference manual begin with them."""

_HELP = """Usage: tapestry COMMAND [OPTIONS]

Train one language model with others, and keep your data at home.

{main_commands}

{other_commands}

`tapestry COMMAND --help` explains a command.
Other options: --version, --install-completion, --show-completion"""
_HELP_COLUMNS = 79
_NOT_ON_WINDOWS = ("bootstrap", "build", "demo", "start")
"""The commands that need the libp2p daemon or a sandbox."""


class _Root(TapestryGroup):
    """The top-level command, whose help fits on one screen."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        for command in _all_commands(self):
            add_old_spellings(command)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        main_lines = [f"  tapestry {name:17}{purpose}" for name, purpose in MAIN_COMMANDS.items()]
        other_names = [name for group in COMMAND_GROUPS.values() for name in group if name not in MAIN_COMMANDS]
        other_lines = textwrap.fill(f"More commands: {', '.join(sorted(other_names))}", _HELP_COLUMNS)
        formatter.write(_HELP.format(main_commands="\n".join(main_lines), other_commands=other_lines))

    def invoke(self, ctx: Any) -> Any:
        # Typer would show `<bool>` beside a flag, as if it took a value.
        for command in _all_commands(self):
            for option in command.get_params(ctx):
                if getattr(option, "is_flag", False):
                    option.metavar = ""
        return super().invoke(ctx)


def _all_commands(command: Any) -> Iterator[Any]:
    """Yield a command and all commands below it."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from _all_commands(subcommand)


def _with_exporter(command: Callable[..., None]) -> Callable[..., None]:
    """Bind the export tool to the first parameter of a command that writes the final model when its run ends."""
    bound = partial(command, final_model)
    signature = inspect.signature(bound)
    update_wrapper(bound, command)
    cast(Any, bound).__signature__ = signature  # Typer reads the options from it.
    return bound


def _load_bench() -> typer.Typer:
    """Return the `bench` commands, or a stand-in that explains why they cannot be loaded.

    Many projects have a package named `benchmarks`, and it must not break the other commands.
    """
    pin_benchmarks()
    try:
        from benchmarks.cli import app as bench
    except ImportError as error:  # an installed package of the same name has replaced or removed some of the files
        cause = f"Tapestry's package `benchmarks` is damaged ({first_line(error)}): {REINSTALL}"
    else:
        return bench

    def refuse(argv: Annotated[list[str] | None, typer.Argument(hidden=True)] = None) -> None:
        """Measure this machine and the engine."""
        raise TapestryError(cause)

    stand_in = typer.Typer(context_settings={"ignore_unknown_options": True, "help_option_names": []})
    stand_in.callback(invoke_without_command=True)(refuse)
    return stand_in


COMMAND_GROUPS: dict[str, dict[str, typer.Typer | Callable[..., None]]] = {
    "To try it": {"demo": demo, "doctor": doctor.doctor, "bench": _load_bench()},
    "For volunteers": {
        "join": _with_exporter(peer.join),
        "service": service.app,
        "status": status.status,
        "pause": pause.pause,
        "resume": pause.resume,
    },
    "For founders": {
        "start": _with_exporter(start.start),
        "found": found.found,
        "bootstrap": _with_exporter(bootstrap.bootstrap),
        "invite": invite.invite,
        "run": run.app,
        "page": page.page,
        "corpus": corpus.app,
    },
    "For members": {
        "admit": with_pinned_address(passport.admit),
        "keys": keys.app,
        "successor": successor.successor,
        "charter": charter.app,
        "passport": passport.app,
    },
    "For operators": {"watch": watch.watch, "dashboard": watch.dashboard, "data": data.app, "exit": exit.app},
    "For model users": {
        "export": export.export,
        "sample": export.sample,
        "eval": evaluate.evaluate,
        "build": build.app,
    },
    "For auditors": {"audit": audit.app, "lineage": lineage.app},
}
"""All visible commands, grouped by who needs them."""

app = typer.Typer(
    name="tapestry", cls=_Root, pretty_exceptions_enable=False, context_settings={"help_option_names": ["-h", "--help"]}
)
# `peer` is the older form of `join --verbose`, and `service run` is what an installed service executes.
app.command("peer", hidden=True)(_with_exporter(peer.peer))
service.app.command("run", hidden=True)(_with_exporter(service.run))
# This command of `tapestry run` reads the evidence in state folders, which makes it a tool.
run.app.command("withdraw")(run_withdraw.withdraw)
for _steering in run.app.registered_commands:
    assert _steering.callback is not None
    _steering.callback = with_pinned_address(_steering.callback)


def _print_version(is_requested: bool) -> None:
    if is_requested:
        from swarm.version import running_version

        print(f"tapestry {running_version()}")
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, description="Show the version.")
    ] = False,
) -> None:
    if context.invoked_subcommand in _NOT_ON_WINDOWS:
        refuse_on_windows(f"`tapestry {shell_word(context.invoked_subcommand)}`")
    if context.invoked_subcommand == "bench":
        pin_benchmarks_for_workers()

    # No other command imports the server's package.
    if context.invoked_subcommand == "bootstrap":
        clash = describe_name_clash("bootstrap")
        if clash:
            raise TapestryError(clash)


for commands in COMMAND_GROUPS.values():
    for name, command in commands.items():
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        else:
            app.command(name)(command)
