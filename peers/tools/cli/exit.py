"""`tapestry exit`: writes everything that a leaving peer takes along into one bundle, and checks or unpacks bundles."""

from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from typer.core import TyperGroup

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.machine.scratch import temporary_folder
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.platform.files import rename_path
from swarm.storage.local_folder import local_folder

if TYPE_CHECKING:
    from peers.tools.exit.check import BundleReport

_DEFAULT_COMMAND = "write"
_CHECKING = "unpacking the bundle and verifying its records, from the charter on"


class ExitGroup(TyperGroup):
    """A group of commands in which `tapestry exit STATE_DIR` is short for `tapestry exit write STATE_DIR`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert the default command if the first argument is no command."""
        if args and args[0] not in (*self.commands, "--help", "-h"):
            args = [_DEFAULT_COMMAND, *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    cls=ExitGroup,
    description="Leave with everything: `tapestry exit STATE_DIR --out BUNDLE` writes it, `verify` "
    "and `restore` use it.",
)

Bundle = Annotated[Path, typer.Argument(description="A bundle that `tapestry exit` has written.")]
RunId = Annotated[str, typer.Option(description="The run's id, from somebody you trust: 64 hexadecimal digits.")]
# A ledger's *head* is the signed hash of its newest entry. Other peers keep heads, which expose a rewritten ledger.
Notary = Annotated[
    list[Path] | None,
    typer.Option(description="Heads that other peers hold of this one's ledger: a file or folder. Repeat."),
]


@app.command(_DEFAULT_COMMAND)
def write(
    state: Annotated[Path, typer.Argument(description="The peer's state folder; the peer may be running.")],
    out: Annotated[Path, typer.Option(description="Where to write the bundle; must not exist yet.")],
    build: Annotated[
        list[Path] | None, typer.Option(description="A Sovereign Build to take along. Repeat for more.")
    ] = None,
    policy: Annotated[
        list[Path] | None,
        typer.Option(description="A policy file that neither the state folder nor a build has kept. Repeat for more."),
    ] = None,
    passport: Annotated[
        Path | None, typer.Option(description="The peer's passport; the state folder's own if left out.")
    ] = None,
    identity: Annotated[
        Path | None,
        typer.Option(description="The peer's key file, which signs the bundle; the state folder's own if left out."),
    ] = None,
    with_private_key: Annotated[
        bool,
        typer.Option("--with-private-key", description="Put the key file in: whoever has the bundle is then the peer."),
    ] = False,
    json: JsonFlag = False,
) -> None:
    """Write everything this peer leaves with: models, chain, policies, ledger, evidence, keys, how to restore it.

    This needs no network and nobody's consent. The bundle has passed `tapestry exit verify` when the command ends.
    """
    from peers.tools.exit.write import Extras, write_bundle

    arguments.require_existing(state, "STATE_DIR")
    arguments.require_new_file(out)
    builds = tuple(arguments.require_existing(path, "--build") for path in build or ())
    policies = tuple(arguments.require_existing(path, "--policy") for path in policy or ())
    if passport is not None:
        arguments.require_existing(passport, "--passport")
    key_file = arguments.signing_key_path(state, identity)
    key = Identity.load(key_file)
    extras = Extras(builds, policies, passport, private_key=key_file if with_private_key else None)

    with interrupt_on_signals(), ProgressReporter() as progress:
        result = write_bundle(state, out, key, extras, at=unix_s(), report=progress.report)
    fields = {"bundle": str(out), "bytes": out.stat().st_size}
    text = f"{result.text}\nwritten to {out}"
    if local_folder(state).exists():
        fields["local_parameters_left_in"] = str(local_folder(state))
        text += f"\nyour local parameters are not in the bundle: to keep them, copy {local_folder(state)}"
    _print_report(result, fields, text, as_json=json)


@app.command("verify")
def verify(bundle: Bundle, run_id: RunId, notary: Notary = None, json: JsonFlag = False) -> None:
    """Check a bundle, knowing nothing but the run id. Exit 1 with the name of the file that fails.

    It is unpacked into a temporary folder meanwhile: TMPDIR, or /var/tmp if that is memory.
    """
    from peers.tools.exit.check import check_bundle

    notaries = [arguments.require_existing(path, "--notary") for path in notary or ()]
    with interrupt_on_signals(), ProgressReporter() as progress, temporary_folder("tapestry-exit-") as scratch:
        progress.report(_CHECKING)
        result = check_bundle(bundle, _parse_run_id(run_id), notaries, Path(scratch))
    _print_report(result, {"bundle": str(bundle)}, result.text, as_json=json)


@app.command("restore")
def restore(
    bundle: Bundle,
    run_id: RunId,
    out: Annotated[Path, typer.Option(description="Folder to make; must not exist yet.")],
    notary: Notary = None,
    json: JsonFlag = False,
) -> None:
    """Check a bundle and unpack it: OUT/state is a state folder for `tapestry join --state`."""
    from peers.tools.exit.check import check_bundle

    notaries = [arguments.require_existing(path, "--notary") for path in notary or ()]
    arguments.require_new_file(out)
    with (
        interrupt_on_signals(),
        ProgressReporter() as progress,
        TemporaryDirectory(dir=out.parent, prefix=f".{out.name}.") as scratch,
    ):
        # Unpack beside `out`, which appears only once the bundle has passed every check.
        unpacked = Path(scratch) / "bundle"
        unpacked.mkdir()
        progress.report(_CHECKING)
        result = check_bundle(bundle, _parse_run_id(run_id), notaries, unpacked)
        rename_path(unpacked, out)
    fields = {"bundle": str(bundle), "folder": str(out)}
    _print_report(result, fields, f"{result.text}\nunpacked to {out}", as_json=json)


def _print_report(result: "BundleReport", fields: Mapping[str, object], text: str, *, as_json: bool) -> None:
    print_result({"valid": True, **msgspec.to_builtins(result), **fields}, text, as_json=as_json)


def _parse_run_id(text: str) -> str:
    if len(text) != 64 or not set(text) <= set("0123456789abcdef"):
        raise UsageError(f"--run-id: {text!r} is not 64 hexadecimal digits")
    return text
