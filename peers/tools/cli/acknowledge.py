"""`tapestry audit acknowledge`: an operator declares that a peer has none of the data that its member has withdrawn.

A peer whose state folder has missed a withdrawal sends nothing until then (`swarm.node.lifecycle.withdrawals`). The
answer is carried out like a withdrawal, because the peer may have trained on the data while it was waiting.
"""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag
from peers.cli.run.visit import Outcome
from swarm.charter.withdrawal import Withdrawal, describe_withdrawal
from swarm.clock import unix_s
from swarm.errors import StateError


def acknowledge(
    state: Annotated[Path, typer.Option(description="State folder of the peer that withholds its updates.")],
    json: JsonFlag = False,
) -> None:
    """Declare that a peer uses none of the data that its member has withdrawn, so that it sends updates again.

    A new or restored state folder needs this. If it has such data, first type `tapestry audit withdraw`.
    """
    from peers.tools.lineage.stopping import stop_using
    from swarm.sovereignty.withdrawn import WithdrawnData
    from swarm.storage.local_folder import local_folder

    arguments.require_existing(state, "--state")
    statements = _read_unanswered(state)
    outcome = Outcome({"acknowledged": [statement.id for statement in statements]})
    for statement in statements:
        stopped = stop_using(WithdrawnData.acknowledging(statement, unix_s()), [state])
        if stopped.warnings:
            raise StateError(f"nothing was acknowledged: {stopped.warnings[0]}")
        outcome.add(f"acknowledged: {describe_withdrawal(statement)}")
    if statements:
        outcome.add(f"you have declared that the peer in {state} uses none of this, so it may send updates again")
        local = local_folder(state)
        if local.exists():
            outcome.add(f"its local parameters stay. If they have seen that data, stop your loop and delete {local}")
    else:
        outcome.add(f"{state} has no withdrawal to acknowledge. A new or restored folder learns of them at its start")
    outcome.show(as_json=json)


def _read_unanswered(state: Path) -> list[Withdrawal]:
    """Return the statements of the folder's member to acknowledge, one for each withdrawal, if its peer waits."""
    from peers.tools.lineage.history import read_run
    from peers.tools.lineage.withdrawal_evidence import collect_evidence
    from swarm.sovereignty.auditing.stored_heads import owner_of
    from swarm.sovereignty.ledger import LEDGER_NAME
    from swarm.sovereignty.sessions import read_sessions
    from swarm.sovereignty.withdrawn import find_unanswered, find_unlisted, read_withdrawn

    evidence = collect_evidence(read_run(state, None), state)
    sessions = read_sessions(state)
    if evidence is None or not sessions:
        return []
    statements = [traced.withdrawal for traced in evidence.withdrawals]
    # Only data sets name their member. A loop without a policy has none, and so answers every member's statements.
    members = {artefact.owner for artefact in sessions[-1].data}
    own_statements = [statement for statement in statements if not members or statement.member in members]
    withdrawn = read_withdrawn(state)
    peer = owner_of(state / LEDGER_NAME)
    if not find_unanswered(own_statements, withdrawn, peer):
        return []

    # After an acknowledgement, earlier entries no longer answer a statement under another id, so it covers those too.
    unlisted = find_unlisted(own_statements, withdrawn, peer)
    # A repeated command may have signed a second statement with the same id and other peers, so this step comes last.
    return list({statement.id: statement for statement in unlisted}.values())
