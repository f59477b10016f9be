"""`tapestry charter`: makes, signs, checks and prints a run's charter, the signed document with its rules."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.charter import amend, new, restart, text
from peers.cli.charter.current import InviteOption, describe_epoch, find_drafting_rules, read_local_rules
from peers.cli.governing import DocumentsOption
from peers.cli.long_work import ProgressReporter
from peers.cli.output import JsonFlag, print_message, print_result
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.key_change import describe_key_change
from swarm.charter.manifest import Charter
from swarm.charter.revocation import describe_scope, revocation_digest
from swarm.charter.rules import check_charter
from swarm.charter.signing import SignedCharter, check_not_expired, run_id, sign_charter, valid_signers, verify_charter
from swarm.clock import unix_s
from swarm.errors import CharterError, TapestryError, UsageError
from swarm.identity.key import Identity

app = typer.Typer(description="Make, sign, check and print the charter of a run.")
app.command("new")(new.new)
app.add_typer(amend.app, name="amend")
app.add_typer(restart.app, name="restart")

File = Annotated[Path, typer.Argument(description="A charter file.")]


@app.command("sign")
def sign(
    file: File, identity: Annotated[Path, typer.Option(description="Key file of a founder.")], json: JsonFlag = False
) -> None:
    """Add a founder's signature to a charter file."""
    signed = sign_charter(files.read(file), Identity.load(identity))
    files.write_signatures(file, signed)
    fields = _signature_fields(signed)
    print_result(fields, f"signed: {fields['signatures']} valid signatures, {fields['threshold']} needed", as_json=json)
    try:
        _check_initial_weights(file, signed.charter)
    except TapestryError as error:
        print_message(f"warning: {error}")


def _check_initial_weights(file: Path, charter: Charter) -> None:
    """Raise a `TapestryError` if there are initial weights beside the charter's file, and they do not match it."""
    from peers.founding.charter import initial_weights_path
    from swarm.chain.run import Run  # imports numpy
    from swarm.storage.resume import initial_outer_state, read_initial_weights
    from swarm.vector.digest import state_digest

    path = initial_weights_path(file)
    base_N = read_initial_weights(path)
    if base_N is None:
        return
    if base_N.size != charter.model.parameters:
        raise CharterError(f"{path} holds another model than the charter's, so the run cannot begin with it")

    run = Run(charter)
    with ProgressReporter() as progress:
        progress.report("checking the initial weights")
        digest = state_digest(run.fragments.whole, base_N, initial_outer_state(run)).hex()
    if digest != charter.model.state_digest:
        raise CharterError(
            f"{path} does not match the charter, so the run cannot begin with it. If you have edited the chunk size "
            f"or the outer optimizer, set model.state_digest to {digest}, and sign again"
        )


@app.command("verify")
def verify(file: File, json: JsonFlag = False) -> None:
    """Print the run id of a valid charter; exit 1 with the cause of an invalid one."""
    signed = files.read(file)
    charter = verify_charter(signed)
    check_not_expired(charter, unix_s())
    document = {"valid": True, "name": charter.run.name, "expires": charter.run.expires}
    print_result(document | _signature_fields(signed), run_id(charter), as_json=json)


@app.command("show")
def show_charter(
    file: File,
    documents: DocumentsOption = None,
    invite: InviteOption = None,
    toml: Annotated[
        bool, typer.Option("--toml", description="Print it as unsigned TOML, to edit for an amendment.")
    ] = False,
    json: JsonFlag = False,
) -> None:
    """Print a charter as a table: what it fixes, who takes part, and what to be aware of.

    It is shown with the amendments in --documents, at --invite, or else in this machine's state folders. With --toml,
    the run is asked for newer ones. With --json alone, it is the file's own charter.
    """
    if toml and json:
        raise UsageError("give either --toml or --json")
    if toml or documents or invite is not None:
        drafting = find_drafting_rules(file, documents, invite)
        if drafting.notice:
            print_message(drafting.notice)
        if toml:
            print(files.encode_toml(SignedCharter(charter=drafting.rules.charter)), end="")
        else:
            _print_amended_charter(drafting.rules, as_json=json)
        return

    # A charter that is unsigned or expired is still shown, with the reason why it is not valid.
    signed = files.read(file)
    check_charter(signed.charter)
    amended = _find_amended_rules(file)
    if amended is not None and not json:
        print_message(f"using {describe_epoch(amended)}, which is the newest in this machine's state folders")
        _print_amended_charter(amended, as_json=False)
        return
    if amended is not None:  # Scripts read fields that only the document of a founding charter has.
        print_message("warning: this is the founding charter, which has been amended: add --invite or --documents")

    try:
        check_not_expired(verify_charter(signed), unix_s())
        cause = None
    except CharterError as error:
        cause = str(error)

    if json:
        document = {
            "run_id": run_id(signed.charter),
            "valid": cause is None,
            "cause": cause,
            "charter": signed.charter,
            "faults": text.faults_json(signed.charter),
            "warnings": text.charter_warnings(signed.charter),
        }
        print_result(document, "", as_json=True)
    else:
        text.print_charter(signed, cause)


def _find_amended_rules(file: Path) -> Rules | None:
    """Return a charter's rules as this machine's peers have them, or None unless they are amended and in force."""
    try:
        rules = read_local_rules(file)
        check_not_expired(rules.charter, unix_s())
    except CharterError:
        return None
    return rules if rules.epoch else None


def _print_amended_charter(rules: Rules, *, as_json: bool) -> None:
    """Print the charter as last amended, with the revocations in force. Its *epoch* is the number of amendments."""
    revocations = sorted(rules.revoked.entries, key=revocation_digest)
    if as_json:
        document = {
            "run_id": rules.run_id,
            "epoch": rules.epoch,
            "epoch_digest": rules.digest,
            "revocation_list": rules.in_force.revocations.hex(),
            "revocations": revocations,
            "key_changes": [signed.change for signed in rules.revoked.key_changes],
            "charter": rules.charter,
            "faults": text.faults_json(rules.charter, rules.revoked),
            "warnings": text.charter_warnings(rules.charter),
        }
        print_result(document, "", as_json=True)
        return

    print(f"epoch {rules.epoch} ({rules.digest}) of run {rules.run_id}")
    print(f"{len(revocations)} revocations, list {rules.in_force.revocations.hex() or 'empty'}")
    for entry in rules.revoked.entries:
        print(f"  {describe_scope(entry)} withdrawn: {entry.reason}")
    for signed in rules.revoked.key_changes:
        print(f"  {describe_key_change(signed.change)}")
    # None stands for the reason why the charter is not valid, of which there is none here.
    text.print_charter(SignedCharter(charter=rules.charter), None, rules.run_id, rules.revoked)


def _signature_fields(signed: SignedCharter) -> dict[str, object]:
    return {
        "run_id": run_id(signed.charter),
        "signatures": len(valid_signers(signed)),
        "threshold": signed.charter.founders.threshold,
    }
