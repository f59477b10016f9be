"""`tapestry charter amend`: members change the rules of a running run, by passing a file around for signatures."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.charter.current import InviteOption, find_drafting_rules, read_local_rules
from peers.cli.governing import CharterOption, DocumentsOption, read_governance_document, read_rules
from peers.cli.output import JsonFlag, print_message, print_result
from swarm.charter import epochs, files, proposal
from swarm.charter.amendment import SignedAmendment, amendment_digest, changes
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules, amendment_signers
from swarm.charter.manifest import Charter
from swarm.charter.signing import check_not_expired
from swarm.charter.wording import describe_needs
from swarm.clock import unix_s
from swarm.compat.charters import passports_end_s
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.text.escaping import shell_word
from swarm.text.names import format_names

app = typer.Typer(description="Change the rules of a running run: admit members, move its end, change limits.")

_RENEW_PASSPORTS_NOTE = (
    "note: passports keep their old end. Issue new ones with `tapestry passport issue --documents FILE`, also for a "
    "bootstrap.passport beside the charter\n"
)
File = Annotated[Path, typer.Argument(description="An amendment file.")]


@app.command("new")
def new(
    out: Annotated[Path, typer.Argument(description="Where to write the amendment; must not exist yet.")],
    charter: CharterOption,
    to: Annotated[Path, typer.Option(description="The new charter: a copy of the one in force, edited (TOML).")],
    reason: Annotated[str, typer.Option(description="Why, in a sentence that every peer shows.")],
    from_round: Annotated[int, typer.Option(ge=1, description="First round that it may govern.")] = 1,
    documents: DocumentsOption = None,
    invite: InviteOption = None,
    json: JsonFlag = False,
) -> None:
    """Write an unsigned amendment: the next epoch, with its whole charter.

    Without --documents, it follows the newest amendment that the run or this machine's state folders have.
    """
    arguments.require_new_file(out)
    edited = files.read(arguments.require_existing(to, "--to")).charter
    drafting = find_drafting_rules(charter, documents, invite)
    rules = drafting.rules
    unsigned = proposal.next_epoch(rules, edited, reason, from_round)
    write_document(out, epochs.encode(unsigned), CharterError)

    if drafting.notice:
        print_message(drafting.notice)
    undone = _undone_keys(rules, edited)
    if undone:
        print_message(
            f"warning: this takes {format_names(undone)} back to the founding charter. If you do not mean that, edit "
            f"what `tapestry charter show {shell_word(charter)} --toml` prints, and draft the amendment again"
        )

    end_s = edited.run.expires
    note = _RENEW_PASSPORTS_NOTE if passports_end_s(rules.charter, end_s) < end_s else ""
    note += _upgrade_note(unsigned, rules)
    print_result(
        _amendment_fields(unsigned, rules) | {"file": str(out)},
        f"epoch {unsigned.amendment.epoch} of run {rules.run_id} from round {from_round} on, in {out}\n{note}"
        f"next: {rules.threshold} of {len(rules.member_keys)} members type `tapestry run sign {shell_word(out)}`.\n"
        "Offline, they type "
        f"`tapestry charter amend sign {shell_word(out)} --charter {shell_word(charter)} --identity KEY`, "
        "and one of their peers gets it into its STATE/governance. On a machine without a peer, they add --documents "
        "with a copy of that folder",
        as_json=json,
    )


@app.command("sign")
def sign(
    file: File,
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(description="Key file of a member in force.")],
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Add a member's signature to an amendment."""
    amendment = _read_amendment(file)
    rules = _rules_before(amendment, charter, documents)
    signed = proposal.add_signature(amendment, rules, Identity.load(identity))
    write_document(file, epochs.encode(signed), CharterError)
    fields = _amendment_fields(signed, rules)
    count = f"signed: {fields['signatures']} valid signatures, {rules.threshold} needed"
    print_result(fields, _upgrade_note(signed, rules) + count, as_json=json)


@app.command("verify")
def verify(file: File, charter: CharterOption, documents: DocumentsOption = None, json: JsonFlag = False) -> None:
    """Print what a valid amendment is; exit 1 with the cause of an invalid one."""
    signed = _read_amendment(file)
    rules = _rules_before(signed, charter, documents)
    epochs.apply_document(rules, epochs.encode(signed))  # This raises if the amendment cannot follow these rules.
    amendment = signed.amendment
    print_result(
        _amendment_fields(signed, rules) | {"valid": True},
        f"epoch {amendment.epoch} of run {amendment.run_id}, from round {amendment.from_round} on: {amendment.reason}",
        as_json=json,
    )


def _undone_keys(rules: Rules, edited: Charter) -> list[str]:
    """Return the amended keys that have their founding values again, as they do in an edited copy of an old charter."""
    founding_rules = rules.of_epoch(0) or rules
    amended = [change.key for change in changes(founding_rules.charter, rules.charter)]
    still_amended = {change.key for change in changes(founding_rules.charter, edited)}
    return [key for key in amended if key not in still_amended]


def _rules_before(signed: SignedAmendment, charter: Path, documents: list[Path] | None) -> Rules:
    """Return the rules to judge an amendment by: those after `documents`, or else as this machine's peers have them."""
    if documents:
        return read_rules(charter, documents)

    newest = read_local_rules(charter)
    check_not_expired(newest.charter, unix_s())
    epoch = signed.amendment.epoch
    adopted = newest.of_epoch(epoch)
    if adopted is not None and adopted.digest != amendment_digest(signed.amendment):
        print_message(
            f"warning: the run has another amendment as epoch {epoch}, so it will refuse this one: draft it again with "
            "`tapestry charter amend new`"
        )
    return newest.of_epoch(epoch - 1) or newest


def _read_amendment(file: Path) -> SignedAmendment:
    document = read_governance_document(file)
    if not isinstance(document, SignedAmendment):
        raise CharterError(f"{file} is a revocation, not an amendment")
    return document


def _upgrade_note(signed: SignedAmendment, rules: Rules) -> str:
    """Return a line for the signers if the amendment raises the release that the run needs, and otherwise ""."""
    needs = signed.amendment.charter.needs
    return "" if needs == rules.charter.needs else f"note: {describe_needs(needs)}\n"


def _amendment_fields(signed: SignedAmendment, rules: Rules) -> dict[str, str | int]:
    amendment = signed.amendment
    return {
        "run_id": amendment.run_id,
        "epoch": amendment.epoch,
        "from_round": amendment.from_round,
        "digest": amendment_digest(amendment),
        "reason": amendment.reason,
        "needs": amendment.charter.needs,
        "signatures": len(amendment_signers(signed, rules.member_keys)),
        "threshold": rules.threshold,
    }
