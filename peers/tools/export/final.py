"""Exports the model into a peer's state folder when the run has ended."""

import shlex
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from peers.machine.scratch import hidden_beside
from peers.tools.export.write import Export
from peers.tools.lineage.base import verify_base
from peers.tools.lineage.weights import holds_base
from swarm.errors import StateError, TapestryError
from swarm.storage.shared_base import set_aside

FINAL = "final-model"


def export_final(state: Path, say: Callable[[str], None]) -> Path:
    """Verifies the newest base of a state folder, and writes it as `tapestry export` does. Returns the folder.

    An adapter is written alone, as with `--format peft`.

    Raises:
        StateError: it cannot be written; the message has the line that tries again.
    """
    wanted = Export(out=state / FINAL, form="hf", dtype="original")
    try:
        with wanted.disk_errors(), hidden_beside(wanted.out, "tapestry export") as scratch:
            say("verifying the run's records and the model, from the charter on")
            verified = verify_base(state, None)
            if verified.run.charter.model.is_adapter:  # a node may lack the frozen weights, or the room for a merge
                wanted = replace(wanted, form="peft")
            if not (wanted.out.exists() and holds_base(wanted.out, verified.run, verified.base_N, state)):
                wanted.check(verified.run)
                set_aside(wanted.out)
                wanted.write(verified, scratch, say)
    except TapestryError as error:
        line = f"tapestry export {shlex.quote(str(state))} --out DIR"
        raise StateError(f"the run has ended, and `{line}` must write its model: {error}") from None
    return wanted.out
