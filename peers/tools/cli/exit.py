"""`tapestry exit`: writes everything that a peer leaves with into one file, and checks or unpacks such a file."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any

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

_WRITE = "write"
_CHECKING = "unpacking the bundle and verifying its records, from the charter on"


class ExitGroup(TyperGroup):
    """`tapestry exit STATE_DIR` writes a bundle; `tapestry exit verify` and `restore` are commands."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Treats a first word that is no command as the state folder of `write`."""
        if args and args[0] not in (*self.commands, "--help", "-h"):
            args = [_WRITE, *args]
        return super().parse_args(ctx, args)


app = typer.Typer(
    cls=ExitGroup,
    help="Leave with everything: `tapestry exit STATE_DIR --out BUNDLE` writes it, `verify` and `restore` use it.",
)

Bundle = Annotated[Path, typer.Argument(help="A bundle that `tapestry exit` has written.")]
RunId = Annotated[str, typer.Option(help="The run's id, from somebody you trust: 64 hexadecimal digits.")]
Witness = Annotated[
    list[Path] | None, typer.Option(help="Heads that other peers hold of this one's ledger: a file or folder. Repeat.")
]


@app.command(_WRITE)
def write(
    state: Annotated[Path, typer.Argument(help="The peer's state folder; the peer may be running.")],
    out: Annotated[Path, typer.Option(help="Where to write the bundle; must not exist yet.")],
    build: Annotated[list[Path] | None, typer.Option(help="A Sovereign Build to take along. Repeat for more.")] = None,
    policy: Annotated[
        list[Path] | None,
        typer.Option(help="A policy file that neither the state folder nor a build has kept. Repeat for more."),
    ] = None,
    passport: Annotated[Path | None, typer.Option(help="The peer's passport.")] = None,
    identity: Annotated[
        Path | None,
        typer.Option(help="The peer's key file, which signs the bundle; the state folder's own if left out."),
    ] = None,
    with_private_key: Annotated[
        bool, typer.Option("--with-private-key", help="Put the key file in: whoever has the bundle is then the peer.")
    ] = False,
    json: JsonFlag = False,
) -> None:
    """Write everything this peer leaves with: models, chain, policies, ledger, evidence, keys, how to restore it.

    Nobody is asked. The bundle has passed `tapestry exit verify` when this ends.
    """
    from peers.tools.exit.write import Extras, write_bundle

    arguments.require_existing(state, "STATE_DIR")
    arguments.require_new_file(out)
    builds = tuple(arguments.require_existing(each, "--build") for each in build or ())
    policies = tuple(arguments.require_existing(each, "--policy") for each in policy or ())
    if passport is not None:
        arguments.require_existing(passport, "--passport")
    key_file = arguments.signing_key_path(state, identity)
    key = Identity.load(key_file)
    extras = Extras(builds, policies, passport, key_file if with_private_key else None)
    with interrupt_on_signals(), ProgressReporter() as doing:
        found = write_bundle(state, out, key, extras, at=unix_s(), say=doing.report)
    _show(found, {"bundle": str(out), "bytes": out.stat().st_size}, f"{found.text}\nwritten to {out}", as_json=json)


@app.command("verify")
def verify(bundle: Bundle, run_id: RunId, witness: Witness = None, json: JsonFlag = False) -> None:
    """Check a bundle with nothing else at hand but the run id. Exit 1 with the file that does not hold.

    It is unpacked into a temporary folder meanwhile: TMPDIR, or /var/tmp if that is memory.
    """
    from peers.tools.exit.check import check_bundle

    witnesses = [arguments.require_existing(each, "--witness") for each in witness or ()]
    with interrupt_on_signals(), ProgressReporter() as doing, temporary_folder("tapestry-exit-") as scratch:
        doing.report(_CHECKING)
        found = check_bundle(bundle, _run_id(run_id), witnesses, Path(scratch))
    _show(found, {"bundle": str(bundle)}, found.text, as_json=json)


@app.command("restore")
def restore(
    bundle: Bundle,
    run_id: RunId,
    out: Annotated[Path, typer.Option(help="Folder to make; must not exist yet.")],
    witness: Witness = None,
    json: JsonFlag = False,
) -> None:
    """Check a bundle and unpack it: OUT/state is a state folder for `tapestry join --state`."""
    from peers.tools.exit.check import check_bundle

    witnesses = [arguments.require_existing(each, "--witness") for each in witness or ()]
    arguments.require_new_file(out)
    with (
        interrupt_on_signals(),
        ProgressReporter() as doing,
        TemporaryDirectory(dir=out.parent, prefix=f".{out.name}.") as scratch,
    ):
        unpacked = Path(scratch) / "bundle"
        unpacked.mkdir()
        doing.report(_CHECKING)
        found = check_bundle(bundle, _run_id(run_id), witnesses, unpacked)
        unpacked.rename(out)
    _show(found, {"bundle": str(bundle), "folder": str(out)}, f"{found.text}\nunpacked to {out}", as_json=json)


def _show(found: Any, more: dict[str, object], text: str, *, as_json: bool) -> None:
    print_result({"valid": True, **msgspec.to_builtins(found), **more}, text, as_json=as_json)


def _run_id(text: str) -> str:
    if len(text) != 64 or not set(text) <= set("0123456789abcdef"):
        raise UsageError(f"--run-id: {text!r} is not 64 hexadecimal digits")
    return text
