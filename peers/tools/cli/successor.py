"""`tapestry successor`: founds a run that continues another, after a member has lost both of its keys.

The command needs no key, only the state folder of one member's peer. It proves the Shared Base from that folder's
records, and writes a run's folder as `tapestry found --member` does. `peers.founding.successor` drafts the charter.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.machine.scratch import hidden_beside
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter
from swarm.clock import unix_s
from swarm.errors import CharterError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, CHARTER_NAME
from swarm.platform.files import rename_path
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from peers.tools.lineage.base import VerifiedBase

_PIECE_ELEMENTS = 2**20


def successor(
    state: Annotated[Path, typer.Argument(description="The state folder of any member's peer.")],
    folder: Annotated[
        Path, typer.Argument(description="Where to put the new run's charter and weights; must not exist yet.")
    ],
    round_number: Annotated[
        int | None, typer.Option("--round", metavar="N", ge=0, description="Continue from round N, and not the newest.")
    ] = None,
    member: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=COUNTRY", description="A member's country, if the records do not show it. Repeatable."
        ),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Found a run with the members, rules and model of another, if a member has lost both its key and its recovery key.

    The new charter is a draft, which every member signs with new keys. Its lineage names the earlier run.
    """
    from peers.founding.charter import initial_weights_path
    from peers.founding.successor import draft_successor
    from peers.tools.lineage.base import verify_base
    from peers.tools.lineage.notices import unstated_notice
    from swarm.governance.draft import Invitee, save_invitees
    from swarm.storage.past_rounds import record_reader
    from swarm.storage.tokens import TokensOnRecord

    arguments.require_new_file(folder)
    typed_countries = dict(arguments.parse_member_country(text, "--member") for text in member or ())

    with interrupt_on_signals(), hidden_beside(folder, "tapestry successor") as staging, ProgressReporter() as progress:
        base = verify_base(state, round_number, progress.report)
        rules, countries = _read_members(base, typed_countries)
        _refuse_withdrawn_data(base)
        # This is no refusal, because this peer's ledger shows the data in none of the model's rounds.
        unstated = unstated_notice(base.state, base.withdrawals) if base.position.round else []

        charter_file = staging / CHARTER_NAME
        position = base.position
        state_digest = _write_initial_weights(base, initial_weights_path(charter_file), progress.report)
        tokens = TokensOnRecord(base.run.charter, record_reader(base.state)).at(position.round, position.digest)
        charter = draft_successor(
            rules, position, names=list(countries), tokens=tokens, state_digest=state_digest, now_s=int(unix_s())
        )
        files.write(charter_file, SignedCharter(charter=charter))
        save_invitees(charter_file, [Invitee(name=name, country=country) for name, country in countries.items()])
        Identity.generate().save(staging / BOOTSTRAP_KEY_NAME)
        rename_path(staging, folder)

    _report(folder, charter, countries, [*unstated, *_warnings(charter, rules)], as_json=as_json)


def _read_members(base: "VerifiedBase", typed_countries: dict[str, str]) -> tuple[Rules, dict[str, str]]:
    """Return the newest rules in the state folder, and the country of each member that is still in the run."""
    from swarm.storage.documents import read_documents
    from swarm.sync.folder import end_of, verify_folder

    verified_rounds = verify_folder(base.run, base.state)
    recorded_rules = end_of(base.run, verified_rounds).rules
    rules = read_documents(base.run.genesis.rules, base.state).newest_after(recorded_rules)

    names = [member.name for member in rules.active_members]
    if len(names) < 2:
        raise CharterError(
            "this run has a single member: `tapestry export` the model, and continue with `tapestry found --adopt`"
        )
    for name, country in typed_countries.items():
        if name not in names or not rules.charter.region_of(country):
            raise UsageError(f"--member {name}={country}: the run has no such member, or no region for that country")

    # A member's first peer is the one that came with its invitation.
    countries = dict(typed_countries)
    for verified in verified_rounds:
        for participant in verified.decided.roster.participants:
            if participant.passport is not None:
                countries.setdefault(participant.member, participant.passport.payload.jurisdiction)
    for name in names:
        if name not in countries:
            raise UsageError(f"no record shows the country of {name}: add --member {shell_word(name)}=COUNTRY")
    return rules, {name: countries[name] for name in names}


def _refuse_withdrawn_data(base: "VerifiedBase") -> None:
    """Raise a `StateError` if the base has seen data that a member has withdrawn, which a new run would hide."""
    from peers.tools.lineage.unstated import first_unstated_round

    causes = [(entry.first_affected, entry.withdrawal.member) for entry in base.withdrawals if entry.affects_model]
    unstated_round = first_unstated_round(base.state, base.withdrawals, until=base.position.round)
    if unstated_round:
        causes.append((unstated_round, f"the peer in {base.state}"))
    if not causes:
        return
    first_round, owner = min(causes)
    good_round = first_round - 1
    remedy = "give --round 0"
    if good_round:
        remedy = f"give --round {good_round} or an earlier one, best with that member's state folder"
    raise StateError(f"the model of round {base.position.round} has seen data that {owner} has withdrawn: {remedy}")


def _write_initial_weights(base: "VerifiedBase", path: Path, report: Callable[[str], None]) -> str:
    """Write the base and the model's files as a run's initial weights, and return the digest of that state."""
    from peers.models.initial_state import initial_state_digest
    from peers.models.initial_state_file import create_initial_state_file
    from swarm.corpora import model_files

    charter = base.run.charter
    files_by_name: dict[str, bytes] = {}
    if charter.model.files_digest:
        folder = model_files.open_verified(base.state, charter.model.files_digest)
        if folder is None:
            raise StateError(f"{base.state} lacks the model's tokenizer or other files: give another peer's folder")
        files_by_name = {file.name: (folder.path / file.name).read_bytes() for file in folder.files}

    report("writing the initial weights")
    with create_initial_state_file(path) as file:
        base_N = file.allocate_base(base.base_N.size)
        for start in range(0, base_N.size, _PIECE_ELEMENTS):
            piece = slice(start, min(start + _PIECE_ELEMENTS, base_N.size))
            base_N[piece] = base.base_N[piece]
        state_digest = initial_state_digest(base_N, charter.outer, charter.reduce, report)
        file.finish(files_by_name)
    return state_digest


def _warnings(charter: Charter, rules: Rules) -> list[str]:
    """Return what the new run does not take over from the earlier one."""
    warnings = (
        ["privacy budgets start anew, and add to what the earlier run has spent"] if charter.privacy.epsilon else []
    )
    if charter.weights.cap_percent != rules.charter.weights.cap_percent:
        warnings.append(
            f"fewer members remain, so the cap on each one's weight rises to {charter.weights.cap_percent} %"
        )
    if rules.revoked.withdrawals:
        warnings.append("new peers do not know what was withdrawn, so members must take that out of their data folders")
    if charter.data.corpora:
        warnings.append("the server needs the run's text again: give `tapestry bootstrap --corpus DIR` for each corpus")
    if charter.model.is_adapter and charter.model.is_from_folder:
        warnings.append("the server needs the frozen weights again: give `tapestry bootstrap --adopt MODEL`")
    return warnings


def _report(folder: Path, charter: Charter, countries: dict[str, str], warnings: list[str], *, as_json: bool) -> None:
    from swarm.governance.wording import format_names

    predecessor = charter.run.predecessor
    next_command = f"tapestry bootstrap --stay --charter {shell_word(folder / CHARTER_NAME)}"
    document = {
        "folder": str(folder),
        "charter": str(folder / CHARTER_NAME),
        "draft": True,
        "members": countries,
        "predecessor": predecessor,
        "warnings": warnings,
        "next": next_command,
    }
    lines = [
        f"the successor of run {charter.run.name} is in {folder}, and starts from the model of round "
        f"{predecessor.round} with the same rules",
        f"its charter is a draft until these members have signed it with new keys: {format_names(countries)}",
        "each of them stops its peer, keeps its state folder as evidence, and joins with a new invitation and folder",
        *(f"warning: {text}" for text in warnings),
        "next, on the machine that others will reach, after stopping the earlier run's server:",
        next_command,
    ]
    print_result(document, "\n".join(lines), as_json=as_json)
