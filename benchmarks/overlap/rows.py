"""The runs that `tapestry bench overlap` stands for, and the smaller ones that it plays instead. Pure data.

A trainer's wait depends on two times only: that of the inner steps, and that of a round's bytes on a link. Both shrink
to a tenth, so the trainer computes for the same share of the time as at full size:

    played parameters = 50 M for every row          bytes shrink by  parameters / 50 M
    played step       = step / 10                   times shrink by  10
    played link       = link * 10 * 50 M / parameters

Checked by hand, with int8 (a byte a parameter), for 1 B parameters at 100 Mbit/s and 50 steps of 4 s:

    at full size      50 * 4 s   = 200 s of steps;  8 * 1 Gbit  / 100 Mbit/s = 80 s for one vector
    as it is played   50 * 0.4 s =  20 s of steps;  8 * 50 Mbit /  50 Mbit/s =  8 s for one vector

The round trip of 40 ms shrinks to 4 ms. Two things do not shrink in this way:

- Messages, votes and deadlines take as long for any size, and so weigh ten times more here. So do the lab's queues.
- Processors: the peers share those of this machine. A vector shrinks to a twentieth (1 B) or a 140th (7 B), the time
  only to a tenth. So each peer needs half, or a fourteenth, of the processor time per second at full size.
"""

from dataclasses import dataclass

PARAMETERS = 50_000_000
FASTER = 10
_ROUND_TRIP_S = 0.04
_MBIT = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Played:
    """The smaller run that is played: its model, its steps and its links."""

    parameters: int
    step_s: float
    inner_steps: int
    link_bps: int
    round_trip_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A run at full size."""

    name: str
    parameters: int
    link_mbit_s: float
    step_s: float
    inner_steps: int = 50
    phases: int
    """Counted phases of `inner_steps` each, after one phase to warm up."""

    def played(self) -> Played:
        """The same run with fewer parameters, in a tenth of the time."""
        smaller = self.parameters / PARAMETERS
        return Played(
            parameters=PARAMETERS,
            step_s=self.step_s / FASTER,
            inner_steps=self.inner_steps,
            link_bps=round(self.link_mbit_s * _MBIT * FASTER / smaller),
            round_trip_s=_ROUND_TRIP_S / FASTER,
        )


ROWS = (
    Row(name="1b-100mbit", parameters=1_000_000_000, link_mbit_s=100, step_s=4, phases=3),
    Row(name="7b-1gbit", parameters=7_000_000_000, link_mbit_s=1_000, step_s=14, phases=2),
)
