"""Lists every command of `tapestry`, grouped by who needs it.

This is the only module of the core that knows the tools, the demo and the benchmarks.

Command modules import torch, transformers, hivemind and other slow modules inside their functions. So `--help` and the
document commands answer at once; a test checks that.
"""

import inspect
from collections.abc import Callable, Iterator
from functools import partial, update_wrapper
from typing import Annotated, Any, cast

import typer

from peers.cli import data, found, invite, keys, passport, pause, peer, run, service
from peers.cli.bootstrap import commands as bootstrap
from peers.cli.charter import commands as charter
from peers.cli.corpus import commands as corpus
from peers.cli.name_clashes import REINSTALL, describe_name_clash, pin_benchmarks, pin_benchmarks_for_workers
from peers.cli.old_spellings import add_old_spellings
from peers.cli.output import TapestryGroup
from peers.demo.cli import demo
from peers.tools.cli import audit, build, doctor, evaluate, exit, export, lineage, page, watch
from peers.tools.cli.export import final_model
from swarm.errors import TapestryError, first_line

_HELP = """Usage: tapestry COMMAND [OPTIONS]

Train one language model with others, and keep your data at home.

  tapestry join INVITE              take part in a run, in this terminal
  tapestry service install INVITE   take part in the background
  tapestry status                   see what this machine does and has given
  tapestry demo                     watch a whole run on this machine

{groups}

`tapestry COMMAND --help` explains a command.
Other options: --version, --install-completion, --show-completion"""


class _Root(TapestryGroup):
    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        for command in _all_commands(self):
            add_old_spellings(command)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        groups = (f"{group + ':':18}{', '.join(commands)}" for group, commands in COMMAND_GROUPS.items())
        formatter.write(_HELP.format(groups="\n".join(groups)))

    def invoke(self, ctx: Any) -> Any:
        for command in _all_commands(self):  # Typer would show `<bool>` beside a flag, as if it took a value
            for option in command.get_params(ctx):
                option.metavar = "" if getattr(option, "is_flag", False) else option.metavar
        return super().invoke(ctx)


def _all_commands(command: Any) -> Iterator[Any]:
    """Yield a command and all commands below it."""
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from _all_commands(subcommand)


def _exporting(command: Callable[..., None]) -> Callable[..., None]:
    """Binds the export tool to a command that writes the final model when its run ends."""
    bound = partial(command, final_model)
    options = inspect.signature(bound)
    update_wrapper(bound, command)
    cast(Any, bound).__signature__ = options  # Typer reads it
    return bound


def _bench() -> typer.Typer:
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

    def refuse(words: Annotated[list[str] | None, typer.Argument(hidden=True)] = None) -> None:
        """Measure this machine and the engine."""
        raise TapestryError(cause)

    stand_in = typer.Typer(context_settings={"ignore_unknown_options": True, "help_option_names": []})
    stand_in.callback(invoke_without_command=True)(refuse)
    return stand_in


COMMAND_GROUPS: dict[str, dict[str, typer.Typer | Callable[..., None]]] = {
    "To try it": {"demo": demo, "doctor": doctor.doctor, "bench": _bench()},
    "For volunteers": {
        "join": _exporting(peer.join),
        "service": service.app,
        "status": service.status,
        "pause": pause.pause,
        "resume": pause.resume,
    },
    "For founders": {
        "found": found.found,
        "bootstrap": _exporting(bootstrap.bootstrap),
        "invite": invite.invite,
        "run": run.app,
        "page": page.page,
        "corpus": corpus.app,
    },
    "For members": {"admit": passport.admit, "keys": keys.app, "charter": charter.app, "passport": passport.app},
    "For operators": {
        "peer": _exporting(peer.peer),
        "watch": watch.watch,
        "dashboard": watch.dashboard,
        "data": data.app,
        "exit": exit.app,
    },
    "For model users": {
        "export": export.export,
        "sample": export.sample,
        "eval": evaluate.evaluate,
        "build": build.app,
    },
    "For auditors": {"audit": audit.app, "lineage": lineage.app},
}

app = typer.Typer(
    name="tapestry", cls=_Root, pretty_exceptions_enable=False, context_settings={"help_option_names": ["-h", "--help"]}
)
service.app.command("run", hidden=True)(_exporting(service.run))


def _print_version(is_typed: bool) -> None:
    if is_typed:
        from swarm.version import running_version

        print(f"tapestry {running_version()}")
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", callback=_print_version, help="Show the version.")] = False,
) -> None:
    if context.invoked_subcommand == "bench":
        pin_benchmarks_for_workers()
    # No other command imports the server's package.
    if context.invoked_subcommand == "bootstrap" and (clash := describe_name_clash("bootstrap")):
        raise TapestryError(clash)


for commands in COMMAND_GROUPS.values():
    for name, command in commands.items():
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name)
        else:
            app.command(name)(command)
