"""Names how far a trainer is isolated: a ladder on which each level includes those below it.

The launcher reports the level that it has reached. This is the machine's own statement: nobody else can check it.
Policies use the same names (`isolation = "confined"`).
"""

from collections.abc import Mapping

NONE = "none"
FILTERED = "system call filter"
"""The trainer can make no socket and reach no other process's memory. Works where namespaces are forbidden, too."""
NETWORK_NAMESPACE = "network namespace"
"""Adds an empty network, in a user namespace of the trainer's own."""
NAMESPACES = "namespaces"
"""Adds a view that holds only the trainer's own files and processes."""
CONFINED = "confined"
"""Adds Landlock, which enforces the access to files a second time, by other means."""

LADDER = (NONE, FILTERED, NETWORK_NAMESPACE, NAMESPACES, CONFINED)

NO_UNIX_SOCKETS = "no unix sockets"
"""Part of the sentence on a level at which a trainer has its own network, but may use no unix sockets."""

UNCONFINED = (NONE, "the training script is the user's own process")


def judge(missing: Mapping[str, str], done: str) -> tuple[str, str]:
    """The level reached and a sentence on it.

    Args:
        missing: levels whose own measure failed, each with its cause and remedy.
        done: what was done if nothing is missing.
    """
    reached = NONE
    for level in LADDER[1:]:
        if level in missing:
            break
        reached = level
    return reached, done if not missing else "; ".join(missing[level] for level in LADDER if level in missing)


def is_enough(reached: str, required: str) -> bool:
    return LADDER.index(reached) >= LADDER.index(required)


def refusal(reached: str, detail: str, required: str) -> str:
    """Says why nothing is trained on this machine."""
    return f'the policy demands isolation "{required}", this machine reaches "{reached}": {detail}'
