"""Describes what becomes of a run's finish after a rollback, for those who sign it and those who must train again."""

from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart


def describe_new_end(restart: Restart, rules: Rules) -> str:
    """Say where a run that has an end finishes after a restart with `finish_from`."""
    last_round = restart.finish_from + rules.charter.run.final_rounds - 1
    return f"the run trains again up to round {last_round:,}, and finishes there with a new final model"


def describe_finish_after(restart: Restart, rules: Rules) -> list[str]:
    """Tell a restart's signers what it does to the run's finish. There are no lines if the run has no end."""
    final_rounds = rules.charter.run.final_rounds
    if final_rounds and restart.finish_from:
        return [
            describe_new_end(restart, rules),
            "members whose peers have exited type their usual `tapestry join` line, before or after the last signature",
        ]
    if final_rounds and restart.undoes:
        last_round = restart.round + final_rounds
        return [f"warning: the finish stays in force, so the run ends again with round {last_round:,} at the latest"]
    return []
