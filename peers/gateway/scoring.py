"""Decides when a cluster's job scores the Shared Base, and has it do so.

There are two reasons for a score. The *probe* checks that the job computes the run's model, by comparing its losses on
a fixed sequence with the gateway's own (`probe.py`). And if the job has held-out text, its loss on that is reported to
the node. For both, the job must hold the Shared Base instead of its own weights. It need not wait for the gateway's
own losses, which take minutes for a large model, as long as nothing of the job is used before they agree.

A round averages one *fragment* of the model, and a *pass* is one round for each fragment. N is the model's size.
"""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass

from peers.gateway.folder import Job
from peers.gateway.probe import Probe, SharpenedBase
from peers.gateway.reporter import Reporter, summarise_losses
from peers.gateway.tensors import CheckpointTensors
from peers.gateway.weights import JobWeights
from swarm.clock import process_s
from swarm.diloco.evaluation import is_aligned
from swarm.node.lifecycle.config import TRAINER_STOP_LIMIT_S
from swarm.node.training import messages
from swarm.node.training.measurements import Measurement, MeasurementSender
from swarm.vector.grid import Readable

SCORED_EVERY_PASSES = 4
"""The base is scored once in this many passes over all fragments.

A score sends the whole base to the job, which adds an eighth to the traffic.
"""
_MAX_SCORING_SHARE = 0.01
"""A large model takes minutes to load, so its job is scored so much less often that it loses this share of its time."""
_BRIEF_PAUSE_S = 10.0
"""So much of each pause does not count toward that share, which keeps the schedule of small models."""


@dataclass(frozen=True)
class Scores:
    """A job's losses, before they are checked."""

    job: Job
    probed: list[tuple[Readable, list[float]]]
    """The weights with which it was probed, each with its losses."""
    held_out: list[float] | None


class BaseScorer:
    """Keeps the schedule of probes and held-out scores, and carries them out."""

    def __init__(
        self, probe: Probe | None, tensors: CheckpointTensors, fragment_count: int, reporter: Reporter
    ) -> None:
        """Begin without any score. `probe` is None for a model that the gateway cannot compute."""
        self._probe = probe
        self._tensors = tensors
        self._fragment_count = fragment_count
        self._reporter = reporter
        self._sender = MeasurementSender(reporter.send)
        self._round = 0
        self._previous_round = 0
        self._scored_round = 0
        self._probed_round = 0
        self._probed_job: Job | None = None
        self._last_pause_s = 0.0
        self._next_score_s = 0.0
        """The earliest time at which the job may be interrupted again."""

    def begin_round(self, round_number: int) -> None:
        """Note the current round, which is lower than the last one after a rollback."""
        self._sender.on_base()
        self._previous_round = self._round
        self._round = round_number
        self._scored_round = min(self._scored_round, round_number)
        self._probed_round = min(self._probed_round, round_number)

    def is_due(self, job: Job) -> bool:
        """Return whether a job that is training should be interrupted for a score."""
        scored_pass = self._pass_before(self._scored_round)
        current_pass = self._pass_before(self._round)
        if current_pass < scored_pass + SCORED_EVERY_PASSES or process_s() < self._next_score_s:
            return False
        if not is_aligned(scored_pass, self._pass_before(self._previous_round), current_pass):
            return False
        return job.status.has_held_out or self._is_probe_due(job)

    def _pass_before(self, round_number: int) -> int:
        """Return the number of whole passes in the base from which a round trains."""
        return (round_number - 1) // self._fragment_count

    @contextmanager
    def timing(self) -> Generator[None]:
        """Measure for how long a job stands still to load and score a base, and postpone the next score accordingly."""
        began_s = process_s()
        yield
        ended_s = process_s()
        self._last_pause_s = ended_s - began_s
        self._next_score_s = ended_s + (self._last_pause_s - _BRIEF_PAUSE_S) / _MAX_SCORING_SHARE

    def score(self, weights: JobWeights, base_N: Readable) -> Scores:
        """Have a job that holds `base_N` compute the losses that are due. Raises as `JobWeights`."""
        job = weights.job
        self._scored_round = self._round
        probed = []
        if self._probe is not None and self._is_probe_due(job):
            probed = self._run_probe(self._probe, weights, base_N)
        return Scores(job, probed, weights.losses() if job.status.has_held_out else None)

    def check(self, scores: Scores) -> None:
        """Compare a job's losses with the gateway's own, and then report its held-out loss. Raises RefusedError."""
        for weights_N, losses in scores.probed:
            assert self._probe is not None
            self._probe.check(weights_N, losses, scores.job.status.precision)
        if scores.probed:
            self._probed_job = scores.job
            self._probed_round = self._round
        if scores.held_out is not None:
            # The current round's base is the result of the round before.
            self._report(self._round - 1, scores.held_out)

    def score_last(self, weights: JobWeights, base_N: Readable, round_number: int) -> None:
        """Report the held-out loss of the last base, unless the node might not wait that long. Raises as `score`."""
        if weights.job.status.has_held_out and self._last_pause_s < TRAINER_STOP_LIMIT_S / 2:
            with weights.temporarily_load(base_N):
                self._report(round_number, weights.losses())

    def _report(self, round_number: int, losses: list[float]) -> None:
        self._reporter.send(messages.HeldOut(round_number, summarise_losses(0, losses).loss))
        self._sender.send(round_number, Measurement(name="the job's text", kind="loss", values=losses))

    def _run_probe(self, probe: Probe, weights: JobWeights, base_N: Readable) -> list[tuple[Readable, list[float]]]:
        job = weights.job
        probed = [(base_N, weights.losses(probe.tokens))]
        # bfloat16 can hide a wrong attention, so a new job is also tested with weights that make attention matter.
        if job is not self._probed_job and job.status.precision != "float32":
            sharpened_N = SharpenedBase(base_N, self._tensors.shared)
            weights.set_rows(sharpened_N, sharpened_N.changed)
            probed.append((sharpened_N, weights.losses(probe.tokens)))
            weights.set_rows(base_N, sharpened_N.changed)
        return probed

    def _is_probe_due(self, job: Job) -> bool:
        """Return whether to probe a job: once when it is new, and again whenever the round number has doubled.

        The probe is repeated because rounding can hide other differences in an untrained model.
        """
        if self._probe is None:
            return False
        return job is not self._probed_job or self._round >= 2 * self._probed_round
