"""The full-size runs that `tapestry bench overlap` is about, and the scaled-down runs that it measures instead.

The benchmark measures how much of its time a trainer computes while rounds run alongside its steps.

How long a trainer waits depends on only two times: that of its inner steps, and that of a round's bytes on its link.
Both are scaled down to a tenth, so the trainer computes for the same share of the time as at full size:

    scaled parameters = 50 M for every row
    scaled step time  = step time / 10
    scaled link rate  = link rate * 10 * 50 M / parameters

For example, with one byte a parameter, 1 B parameters at 100 Mbit/s, and 50 steps of 4 s:

    at full size   50 * 4 s   = 200 s of steps;  8 * 1 Gbit  / 100 Mbit/s = 80 s for one vector
    scaled down    50 * 0.4 s =  20 s of steps;  8 * 50 Mbit /  50 Mbit/s =  8 s for one vector

The round trip of 40 ms becomes 4 ms. Two things do not scale in this way:

- Messages, votes, deadlines and the emulated routers' queues take the same time at any size, so they weigh ten times
  more here.
- The peers share this machine's processors. The vector shrinks to a twentieth (1 B) or a 140th (7 B), but the time only
  to a tenth, so each peer needs half, or a fourteenth, of the processor time per second that it would at full size.
"""

from dataclasses import dataclass

PARAMETERS = 50_000_000
FASTER = 10
_ROUND_TRIP_S = 0.04
_MBIT = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ScaledRun:
    """A scaled-down run: its model, its steps and its links."""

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
    """The length of the measurement, in multiples of `inner_steps`. Another `inner_steps` of warm-up come first."""

    def scaled_run(self) -> ScaledRun:
        """Return the same run with fewer parameters, in a tenth of the time."""
        size_factor = self.parameters / PARAMETERS
        return ScaledRun(
            parameters=PARAMETERS,
            step_s=self.step_s / FASTER,
            inner_steps=self.inner_steps,
            link_bps=round(self.link_mbit_s * _MBIT * FASTER / size_factor),
            round_trip_s=_ROUND_TRIP_S / FASTER,
        )


ROWS = (
    Row(name="1b-100mbit", parameters=1_000_000_000, link_mbit_s=100, step_s=4, phases=3),
    Row(name="7b-1gbit", parameters=7_000_000_000, link_mbit_s=1_000, step_s=14, phases=2),
)
