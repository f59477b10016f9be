"""Tells a member what retraining takes once a run has ended, when none of its peers answers any more."""

from collections.abc import Sequence
from pathlib import Path

from peers.running.ending import read_ending
from peers.running.state_folders import is_in_use
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.storage.documents import read_documents
from swarm.text.escaping import shell_word

START_ANEW = (
    "`tapestry audit withdraw` shows the last clean round. Continue from it in a new run, with `tapestry export STATE "
    "--round N` and `tapestry found --adopt`, or in a consortium with `tapestry successor STATE FOLDER --round N`"
)


def explain_ended_run(run: Run, states: Sequence[Path], invite: str) -> str:
    """Return what to do if these state folders show that the run has expired or finished, and otherwise ""."""
    state = states[0]
    amended = read_documents(run.genesis.rules, state).newest
    if unix_s() >= amended.charter.run.expires:
        return f"the run's days have run out, so it can neither record the withdrawal nor retrain. {START_ANEW}"

    ending = read_ending(state)
    if ending is None or any(map(is_in_use, states)):
        return ""
    return (
        f"the run has finished with round {ending.last_round}, and retraining needs its server and a running peer. "
        "Start the server if it has exited, and in another terminal your own peer, which keeps the clean base: "
        f"tapestry join {invite} --no-trainer --stay --state {shell_word(state)}"
    )
