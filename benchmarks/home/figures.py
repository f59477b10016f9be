"""Defines the result of `tapestry bench home`, which simulates a run of home PCs and a few servers.

`measure.py` computes these figures, and `bars.py` compares them with their targets, which are called *bars*.

- *Steady* PCs are on around the clock, and *night* PCs only at night (`day.py`).
- A PC is *counted* once a committed round includes its update.
- A *rough* run adds unequal links and broken PCs to a *plain* one.
- A PC is *named* when some peer objects to its updates or means, or suggests that it be banned.
- A PC's *credit* is the number of tokens that the run's public page attributes to it.
"""

import msgspec

from benchmarks import harness
from benchmarks.home.conduct import Case
from benchmarks.home.day import Setup
from benchmarks.home.usage import TypicalCosts
from peers.founding.useful_size import UsefulSize


class Level(msgspec.Struct, frozen=True):
    """The mean and the peak of a figure over the simulated time."""

    mean: float
    peak: float


class SwarmSize(msgspec.Struct, frozen=True):
    """The PCs that were on at the same time: their number, and their speed in gaming GPUs."""

    pcs: Level
    gpus: Level


class Bar(msgspec.Struct, frozen=True):
    """The target for the figure of this name. `met` is None if the simulation was too short to tell."""

    name: str
    limit: float
    met: bool | None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """One point of the plot: a round with updates, or the worst figures of several consecutive rounds."""

    at_s: int
    counted: int
    """The number of PCs whose updates the round included."""
    pause_s: int
    """The time since the previous round."""


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a simulation. A figure is None if the simulation had no such case."""

    # What was simulated.
    machine: harness.Machine
    """The real computer that ran the simulation."""
    cpu_s: float
    """The processor time that it needed."""
    setup: Setup
    parameters: int
    round_seconds: float
    """The charter's length of a round. It is 0 if rounds end after a number of steps."""
    quorum: str

    # The run's progress.
    rounds: int
    """The number of committed rounds with updates."""
    forks: int
    """The number of records, on any disk, that have the same predecessor as another one."""
    compute_share: float | None
    """The share of time that PCs spent in inner steps, from their first roster until they were switched off."""
    counted_share: float | None
    """The share of honest PCs' tokens that reached a record, without the round that is still open at the end."""
    newcomer_s: float | None
    """The longest time that a steady PC took from being switched on to being counted."""
    return_s: float | None
    """The same for a night PC."""
    never_counted: int
    """How often a PC was switched on, and was not counted before it went off or the simulation ended."""
    longest_pause_s: float
    """The longest time between two rounds with updates."""
    outage_pause_s: float | None
    """The longest such time that overlaps an outage of the first server."""

    # How evenly the work of a round was spread.
    largest_owner_share: float | None
    """The largest share of the chunks that one peer owned: the median of rounds with three or more dialable peers."""
    peak_owner_share: float | None
    """The same share in the worst of those rounds."""
    leader_bytes_per_round: int
    """The most bytes that a leader sent in a round with the most PCs, without model chunks and relayed messages."""
    busiest_bytes_per_round: int = 0
    """The same for any machine and any round, including the records that it serves to newcomers."""

    # Punctuality. A round is on time if it follows the previous one within 1.1 times `round_seconds`.
    full_rounds: int = 0
    """The largest number of consecutive rounds that were on time and counted every PC."""
    on_time_share: float | None = None

    # Daily costs. Each figure is that of the PC for which it is highest.
    disk_bytes_per_day: int
    """The growth of a PC's records, ledger and receipts."""
    owner_disk_bytes_per_day: int | None = None
    """The same among the PCs that have owned chunks."""
    other_disk_bytes_per_day: int | None = None
    """The same among the PCs that never have."""
    written_bytes_per_day: int
    """All writes of a PC, including results, checkpoints, residuals, downloads and optimizer state."""
    non_voter_written_bytes_per_day: int | None = None
    """The same among the PCs that never voted, or None if all did."""
    typical_costs: TypicalCosts | None = msgspec.field(default=None, name="usual")
    """The costs of an average PC instead, beside the estimates that `tapestry join` shows."""
    sent_bytes_per_day: int
    server_bytes_per_day: int
    """The upload of the first server."""
    dht_bytes_per_day: int
    """A PC's upload for the DHT."""

    # The founder's plan, and how well the simulated PCs fit it.
    swarm_size: SwarmSize | None = msgspec.field(default=None, name="on")
    useful_size: UsefulSize | None = msgspec.field(default=None, name="enough")
    """The predicted size beyond which more PCs would not speed the run up."""
    planned_days: float | None = None
    planned_tokens: int | None = None
    decay_day: float | None = None
    """The day on which the learning rate would begin to decay, extrapolated from the simulated pace."""

    # Only a rough run has these.
    honest_named: int | None = None
    """The number of healthy PCs that were named."""
    broken_named_s: float | None = None
    """The longest time from a PC's first broken update until it was named, or until the end."""
    broken_unnamed: int | None = None
    """The number of broken PCs that were never named."""
    unearned_credit_share: float | None = None
    """The share of all credit that went to PCs after they broke."""
    checked_credit_share: float | None = None
    """The share of all credit that went to PCs which had passed a spot check, in which others recompute an update."""
    audit_share: float | None = None
    """The GPU work for those spot checks, relative to the training that got credit."""
    outage_arrival_s: float | None = None
    """The longest wait to be counted among night PCs that arrived while a server was down."""
    late_arrivals: int | None = None
    """How many of those PCs waited longer than the bar allows."""
    cases: tuple[Case, ...] = ()
    """The PCs that broke, or that were named although they were healthy."""

    errors: list[str]
    """The errors that ended a simulated peer, or one of its tasks."""
    bars: list[Bar]
    """The targets and their verdicts. The command's exit code does not depend on them."""
    samples: list[Sample]
