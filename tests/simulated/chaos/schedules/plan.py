"""Describes a schedule before it is played: the options that a user has named, and the plan that the seed completes."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from swarm.charter.manifest import Charter, SecureSum

WITNESS = 9
"""The peer number of the witness, a voter without a model."""


class Family(StrEnum):
    """A kind of run. `tapestry found` writes the first three."""

    PUBLIC = "public"
    PLAIN = "plain"
    SECURE = "secure"
    LEGACY = "legacy"
    UPGRADED = "upgraded"

    @property
    def is_legacy(self) -> bool:
        return self in (Family.LEGACY, Family.UPGRADED)


class Faults(StrEnum):
    """A group of related faults."""

    CRASHES = "crashes"
    NETWORK = "network"
    HARDWARE = "hardware"
    DROPOUTS = "dropouts"
    MEMBER = "member"
    ROLLBACKS = "rollbacks"
    GOVERNANCE = "governance"
    DOCUMENTS = "documents"


@dataclass(frozen=True)
class Options:
    """What the user has chosen. Whatever is None is drawn from the seed."""

    family: Family | None = None
    faults: tuple[Faults, ...] | None = None
    late_threads: bool | None = None
    also: tuple[Faults, ...] = ()
    """Faults that strike in addition to the others."""

    def arguments(self) -> list[str]:
        """Return the command-line arguments that choose these options."""
        arguments = []
        if self.family is not None:
            arguments += ["--family", self.family]
        if self.faults is not None:
            arguments += ["--faults", *self.faults]
        if self.also:
            arguments += ["--also", *self.also]
        if self.late_threads is not None:
            arguments.append("--late-threads" if self.late_threads else "--no-late-threads")
        return arguments

    def possible_families(self) -> list[Family]:
        """Return the families in which all the chosen faults can occur."""
        families = list(Family) if self.family is None else [self.family]
        return [family for family in families if {*(self.faults or ()), *self.also} <= set(faults_of(family))]


def faults_of(family: Family) -> list[Faults]:
    """Return the faults that can strike a family. Legacy rules tolerate no faulty member, and lack most commands."""
    faults = [Faults.CRASHES, Faults.NETWORK, Faults.HARDWARE, Faults.ROLLBACKS]
    if not family.is_legacy:
        faults += [Faults.MEMBER, Faults.GOVERNANCE]
    if family is Family.SECURE:
        faults.append(Faults.DROPOUTS)
    if family in (Family.PLAIN, Family.SECURE):
        faults.append(Faults.DOCUMENTS)
    return faults


@dataclass
class Machine:
    """The role of one peer that holds the model."""

    member: int | None
    """The number of the member that signs its passport, or None for a volunteer."""
    country: str = "DE"
    trains: bool = True
    is_dialable: bool = True
    is_part_time: bool = False
    joins_late: bool = False
    is_faulty: bool = False


@dataclass(frozen=True)
class Plan:
    """One seed's swarm, and the groups of faults that strike it."""

    seed: int
    family: Family
    faults: tuple[Faults, ...]
    late_threads: bool
    charter: Charter
    machines: Mapping[int, Machine]
    """The peers by their numbers, without the witness."""

    @property
    def has_only_accidents(self) -> bool:
        """Whether nobody lies, and nobody types a command."""
        return {Faults.MEMBER, Faults.ROLLBACKS, Faults.GOVERNANCE}.isdisjoint(self.faults)

    @property
    def features(self) -> list[str]:
        """Describe the plan in a few phrases, which the summary counts."""
        charter = self.charter
        machines = self.machines.values()
        group_size = charter.aggregation.group_size if isinstance(charter.aggregation, SecureSum) else None
        optional = {
            "late threads": self.late_threads,
            "a witness": bool(charter.genesis.witnesses),
            "two tolerated faults": charter.quorum.faults > 1,
            "undialable peers": not all(machine.is_dialable for machine in machines),
            "several regions": len(charter.regions) > 1,
            "several masking groups": bool(group_size) and group_size < len(machines),
            "secure sums without groups": group_size == 0,
            "trainers that wait": charter.training.waits,
            f"{charter.training.fragment_layout} fragments": charter.training.fragments > 1,
        }
        present = [feature for feature, is_present in optional.items() if is_present]
        return [f"{charter.quorum.kind} quorum", f"rounds by {charter.training.due}", *present]
