"""Names how far a trainer is isolated: a ladder on which each level includes those below it.

The launcher reports the level that it has reached. This is the machine's own statement: nobody else can check it.
Policies use the same names (`isolation = "confined"`).
"""

from collections.abc import Mapping

NONE = "none"
FILTERED = "system call filter"
"""The trainer can make no connection and reach no other process's memory. Works without namespaces, too."""
NETWORK_NAMESPACE = "network namespace"
"""Adds an empty network, in a user namespace of the trainer's own."""
NAMESPACES = "namespaces"
"""Adds a view that holds only the trainer's own files and processes."""
CONFINED = "confined"
"""Adds Landlock, which enforces the access to files a second time, by other means."""

LADDER = (NONE, FILTERED, NETWORK_NAMESPACE, NAMESPACES, CONFINED)
SITE = "site"
"""No sandbox: the owner states that the site keeps a cluster's job off the internet."""
LEVELS = (NONE, SITE, *LADDER[1:])
"""All that a policy may demand and a ledger may record, the weakest first."""

_REMEDIES = {
    NONE: "use Linux on x86-64 or 64-bit Arm, with CONFIG_SECCOMP_FILTER",
    FILTERED: "an administrator can allow namespaces (kernel.unprivileged_userns_clone = 1, user.max_user_namespaces "
    "above 0, kernel.apparmor_restrict_unprivileged_userns = 0; in a container: a seccomp profile that permits unshare "
    "and mount)",
    NETWORK_NAMESPACE: "an administrator can permit mount, and mount nothing over parts of /proc",
    NAMESPACES: "use Linux 5.19 or later with landlock in CONFIG_LSM or the lsm= boot parameter",
}
"""How a host that stops at a level gets to the next one."""

UNCONFINED = (NONE, "the training script is the user's own process")


def level_reached(missing: Mapping[str, str], done: str) -> tuple[str, str]:
    """The level reached and a sentence on it.

    Args:
        missing: levels whose own measure failed, each with its cause.
        done: what was done if nothing is missing.
    """
    reached = NONE
    for level in LADDER[1:]:
        if level in missing:
            break
        reached = level
    return reached, done if not missing else "; ".join(missing[level] for level in LADDER if level in missing)


def is_enough(reached: str, required: str) -> bool:
    return LEVELS.index(reached) >= LEVELS.index(required)


def cluster_level(gateway_level: str, detail: str) -> tuple[str, str]:
    """The level of a job and its gateway together, and a sentence on it. The weaker of the two decides."""
    if gateway_level == NONE:
        return NONE, f"a cluster's job trains, and its gateway has no sandbox: {detail}"
    return SITE, f'the owner states that the site keeps the job off the internet; the gateway is at "{gateway_level}"'


def next_level(level: str) -> str:
    return LADDER[LADDER.index(level) + 1]


def parse_level(text: str) -> str | None:
    """The level that a person has typed, in any letter case and with hyphens or underscores for spaces."""
    words = " ".join(text.lower().replace("-", " ").replace("_", " ").split())
    return words if words in LADDER else None


def format_option(level: str) -> str:
    """A level as one word, for a command line."""
    return level.replace(" ", "-")


def with_remedy(reached: str, detail: str) -> str:
    """The sentence of a host that stops below `confined`, and how it gets further."""
    return f"{detail}: {_REMEDIES[reached]}"


def refusal(reached: str, detail: str, required: str) -> str:
    """Says why nothing is trained on this machine."""
    return f'the policy demands isolation "{required}", this machine reaches "{reached}": {detail}'
