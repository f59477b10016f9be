"""The last step of `join`, `peer` and `bootstrap` in a run that has ended."""

import shlex
import signal
from pathlib import Path

from peers.cli.long_work import Doing, ended_by_signals
from swarm import events


def final_model(state: Path, ended: events.RunEnded) -> tuple[Path, str]:
    """Exports the model. Returns its folder, and the sentence that says so. Raises StateError."""
    from peers.models.files import ADAPTER_NAME
    from peers.tools.export.write import export_final

    signal.signal(signal.SIGINT, signal.default_int_handler)  # the peer that took Ctrl+C has ended
    with ended_by_signals(), Doing() as doing:
        folder = export_final(state, doing.say)
    which = "the final model" if ended.is_final else "this peer's newest model"
    told = f"{which}, of round {ended.round}, is verified and written to {folder}"
    if (folder / ADAPTER_NAME).exists():
        told += f". It is an adapter: `tapestry export {shlex.quote(str(state))} --out DIR` writes the merged model"
    return folder, told
