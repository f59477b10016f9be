"""Names the levels of a trainer's isolation, each of which includes the protections of those below it.

A data policy can demand a level (`isolation = "confined"`), and the launcher reports the one that it has reached. That
report is the machine's own claim, which nobody else can verify.
"""

import sys
from collections.abc import Mapping

NONE = "none"
FILTERED = "system call filter"
"""The trainer can open no connection and reach no other process's memory. This works even without namespaces."""
NETWORK_NAMESPACE = "network namespace"
"""The trainer also has an empty network of its own, so that no interface leads outside."""
NAMESPACES = "namespaces"
"""The trainer also sees only its own files and processes, so it can neither read others nor leave data for them."""
CONFINED = "confined"
"""Landlock also enforces the limits on file access, so that a flaw in one mechanism is not enough."""

LADDER = (NONE, FILTERED, NETWORK_NAMESPACE, NAMESPACES, CONFINED)
"""The levels that the launcher can reach, weakest first."""
SITE = "site"
"""There is no sandbox, but the owner states that the site keeps a cluster's job off the internet."""
LEVELS = (NONE, SITE, *LADDER[1:])
"""All levels that a policy may demand and a ledger may record, weakest first."""

_REMEDIES = {
    NONE: "use Linux on x86-64 or 64-bit Arm, with CONFIG_SECCOMP_FILTER",
    FILTERED: "an administrator can allow namespaces (kernel.unprivileged_userns_clone = 1, user.max_user_namespaces "
    "above 0, kernel.apparmor_restrict_unprivileged_userns = 0; in a container: a seccomp profile that permits unshare "
    "and mount)",
    NETWORK_NAMESPACE: "an administrator can permit mount, and mount nothing over parts of /proc",
    NAMESPACES: "use Linux 5.19 or later with landlock in CONFIG_LSM or the lsm= boot parameter",
}
"""For each level, how a host that stops there can reach the next one."""

UNCONFINED = (NONE, "the training script is the user's own process")
"""The level and explanation for a trainer that was not started by the launcher."""


def level_reached(missing: Mapping[str, str], done: str) -> tuple[str, str]:
    """Return the highest level below the first one that failed, and an explanation for the user.

    Args:
        missing: The levels whose own mechanism failed, each with the cause.
        done: The explanation to return if nothing is missing.
    """
    reached = NONE
    for level in LADDER[1:]:
        if level in missing:
            break
        reached = level

    if not missing:
        return reached, done
    return reached, "; ".join(missing[level] for level in LADDER if level in missing)


def is_enough(reached: str, required: str) -> bool:
    """Return whether the level `reached` is at least as strong as `required`."""
    return LEVELS.index(reached) >= LEVELS.index(required)


def cluster_level(gateway_level: str, detail: str) -> tuple[str, str]:
    """Return the level of a cluster's job and its gateway together, which is the weaker one, and an explanation."""
    if gateway_level == NONE:
        return NONE, f"a cluster's job trains, and its gateway has no sandbox: {detail}"
    return SITE, f'the owner states that the site keeps the job off the internet; the gateway is at "{gateway_level}"'


def next_level(level: str) -> str:
    """Return the level directly above this one."""
    return LADDER[LADDER.index(level) + 1]


def parse_level(text: str) -> str | None:
    """Return the level that a person has typed, or None. Case is ignored, and - or _ may replace a space."""
    level = " ".join(text.lower().replace("-", " ").replace("_", " ").split())
    return level if level in LADDER else None


def format_option(level: str) -> str:
    """Return a level as a single word, for a command line."""
    return level.replace(" ", "-")


def with_remedy(reached: str, detail: str) -> str:
    """Append advice on reaching the next level to the explanation of a level below `confined`."""
    if sys.platform == "win32":
        return f"{detail}: run Tapestry inside WSL2 (`wsl --install`), which has one"
    return f"{detail}: {_REMEDIES[reached]}"


def refusal(reached: str, detail: str, required: str) -> str:
    """Return the message for a machine that may not train, because it falls short of the policy's level."""
    return f'the policy demands isolation "{required}", this machine reaches "{reached}": {detail}'
