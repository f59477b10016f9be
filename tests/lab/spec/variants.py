"""The variants of the models that are checked, each with the verdict that it must get."""

from dataclasses import dataclass

from tests.lab.spec import spin

VOTING = "voting.pml"
ATTEMPTS = "attempts.pml"
LOG = "log.pml"


@dataclass(frozen=True)
class Variant:
    """A model with some of its switches set. Each model's header explains them."""

    name: str
    model: str
    attempts: int
    switches: tuple[str, ...] = ()
    violates: str | None = None
    """The property for which the checker must find a counterexample, or None if all must hold."""

    def search(self) -> spin.Search:
        """Let Spin search this variant, in the way that is quickest for the expected verdict."""
        strategy = spin.PROVE if self.violates is None else spin.REFUTE
        return spin.search(self.model, [f"ATTEMPTS={self.attempts}", *self.switches], strategy)


VARIANTS = (
    # What the protocol guarantees.
    Variant("agreement with one arbitrary member", VOTING, 4),
    Variant("agreement of Paxos with crashes only", VOTING, 3, ("FAULTS=0", "ARBITRARY=0")),
    Variant("progress", VOTING, 4, ("PROGRESS",)),
    Variant("progress with a witness", VOTING, 4, ("PROGRESS", "WITNESSES=1")),
    Variant("progress despite an objection", VOTING, 4, ("PROGRESS", "OBJECTION")),
    Variant("the rule for attempts", ATTEMPTS, 6),
    # Agreement would also hold in a model that can never decide.
    Variant("a decision is reachable", VOTING, 4, ("NEVER_DECIDES",), "nothing is decided"),
    Variant(
        "a decision of Paxos is reachable",
        VOTING,
        3,
        ("FAULTS=0", "ARBITRARY=0", "NEVER_DECIDES"),
        "nothing is decided",
    ),
    # Forks.
    Variant("no lock", VOTING, 4, ("NO_LOCK",), "agreement"),
    Variant("Paxos with an arbitrary leader", VOTING, 4, ("FAULTS=0",), "agreement"),
    Variant("two arbitrary members", VOTING, 4, ("ARBITRARY=2",), "agreement"),
    Variant("a justification older than the lock", VOTING, 3, ("STALE_JUSTIFICATION",), "agreement"),
    Variant("a vote without a promise", VOTING, 3, ("VOTE_WITHOUT_PROMISE",), "agreement"),
    # Attempts that fail although their leader is honest.
    Variant("a lock that nothing overrides", VOTING, 3, ("PROGRESS", "NO_UNLOCK"), "progress"),
    Variant(
        "a witness reports without a promise",
        VOTING,
        3,
        ("PROGRESS", "WITNESSES=1", "REPORT_WITHOUT_PROMISE"),
        "progress",
    ),
    Variant(
        "an objection to a justified value", VOTING, 3, ("PROGRESS", "OBJECTION", "OBJECT_TO_CERTIFIED"), "progress"
    ),
    Variant("endorsed results are dropped", VOTING, 3, ("PROGRESS", "WITNESSES=1", "DROP_RESULTS"), "progress"),
    Variant("two witnesses endorse unchecked", VOTING, 3, ("PROGRESS", "WITNESSES=2"), "progress"),
    # Voters that do not stay together.
    Variant("voters follow a single claim", ATTEMPTS, 6, ("FOLLOW_ANYBODY",), "nobody is dragged"),
    Variant("voters endorse outside their attempt", ATTEMPTS, 6, ("PROMISE_ANY_BALLOT",), "nobody is dragged"),
    Variant("voters time out without a quorum", ATTEMPTS, 6, ("LEAVE_ALONE",), "nobody runs ahead"),
    Variant("a witness claims no attempt", ATTEMPTS, 6, ("SILENT_WITNESS",), "voters meet"),
    # Changes of the voters, and restarts.
    Variant("records that change the voters", LOG, 2),
    Variant("a restart", LOG, 1, ("RESTART",)),
    Variant("a new term can replace a voter", LOG, 1, ("RESTART", "NEVER_REPLACES"), "no voter is replaced"),
    Variant("an entry that one voter knows", LOG, 1, ("RESTART", "ONE_IS_ENOUGH"), "one voter keeps an entry"),
    Variant("a record chooses its own voters", LOG, 1, ("OWN_VOTERS",), "agreement"),
    Variant("an expelled voter leaves the total at once", LOG, 1, ("SHRINK_TOTAL",), "agreement"),
    Variant("the quorum does not grow", LOG, 1, ("FIXED_QUORUM",), "agreement"),
    Variant("votes of an old term count", LOG, 1, ("OLD_VOTES_COUNT",), "agreement"),
    Variant("a restart is taken twice", LOG, 1, ("RESTART", "RESTART_TWICE"), "agreement"),
    Variant("a restart's list is ignored", LOG, 1, ("RESTART", "IGNORE_LIST"), "listed entries are kept"),
    Variant("voters take any leader's choice", LOG, 1, ("RESTART", "IGNORE_LOG"), "known entries are kept"),
    Variant("a rollback shortens the log", LOG, 1, ("RESTART", "SHORTEN_LOG"), "known entries are kept"),
)

LAB_VARIANTS = (
    Variant("records that change the voters, with locks that are overridden", LOG, 3),
    Variant("a restart, with several leaders in each round", LOG, 2, ("RESTART",)),
    Variant("no lock between leaders' choices", LOG, 2, ("NO_LOCK",), "agreement"),
)
"""Searches with more attempts, which CI omits."""
