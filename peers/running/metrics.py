"""Serves a peer's figures to Prometheus over HTTP: the view of the peer's own events, as gauges and counters.

The figures are computed for each request. Nothing is sampled or stored here.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from peers.machine.listening import host_and_port
from swarm.clock import unix_s
from swarm.errors import NetworkError, UsageError
from swarm.observer.reporting import PeerEvents
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Seen
from swarm.telemetry.view import view

_PEER_METRICS = (
    (GaugeMetricFamily, "tapestry_round", "round", "The last committed round."),
    (GaugeMetricFamily, "tapestry_tokens_per_second", "tokens_per_s", "How fast this peer trains."),
    (GaugeMetricFamily, "tapestry_loss", "loss", "The trainer's last loss."),
    (
        GaugeMetricFamily,
        "tapestry_held_out_loss",
        "held_out",
        "The last scored base's loss on text that this peer never trains on.",
    ),
    (GaugeMetricFamily, "tapestry_held_out_round", "held_out_round", "The round that made that base."),
    (GaugeMetricFamily, "tapestry_epsilon", "epsilon", "Differential privacy spent so far."),
    (CounterMetricFamily, "tapestry_frames_refused", "refused", "Frames that broke the protocol."),
    (CounterMetricFamily, "tapestry_updates_denied", "denied", "Updates the gate kept back."),
    (CounterMetricFamily, "tapestry_attempts_aborted", "aborted", "Attempts that ended without result."),
    (CounterMetricFamily, "tapestry_peers_lost", "lost", "Other peers that were counted on in vain."),
)
"""Each metric's type, its name, the field of `PeerRow` that it shows, and its help."""


def parse_endpoint(text: str) -> tuple[str, int]:
    """Parse `HOST:PORT`, or a port alone, which means loopback. Anything else raises a `UsageError`."""
    address = host_and_port(text)
    if address is None or not address[1]:
        raise UsageError(f"--metrics: {text!r} is not of the form 127.0.0.1:9100")
    return address


class Metrics(Collector, AbstractContextManager["Metrics"]):
    """A context manager that serves one peer's figures while it is open. Pass every event to `see`."""

    def __init__(self, endpoint: tuple[str, int]) -> None:
        """Start the server, or raise a `NetworkError` if the port cannot be opened."""
        self._facts = Facts()
        self.see = PeerEvents(self._apply).see
        registry = CollectorRegistry()
        registry.register(self)
        host, port = endpoint
        try:
            self._server, self._thread = start_http_server(port, host, registry)
        except OSError as error:
            raise NetworkError(f"cannot serve metrics on {host}:{port}: {error.strerror}") from None

    def _apply(self, seen: Seen) -> None:
        self._facts = apply(self._facts, seen)

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. prometheus_client calls this for each request."""
        current = view(self._facts, unix_s())
        for family, name, field, help_text in _PEER_METRICS:
            metric = family(name, help_text, labels=["peer", "region", "member"])
            for row in current.peers:
                value = getattr(row, field)
                if value is not None:
                    metric.add_metric([row.peer, row.region, row.member], value)
            yield metric

        sent = CounterMetricFamily("tapestry_sent_bytes", "Payload bytes that left, by kind.", labels=["kind"])
        for kind, count in current.totals.by_kind.items():
            sent.add_metric([kind], count)
        yield sent

        border = CounterMetricFamily("tapestry_border_bytes", "Payload bytes by where they went.", labels=["where"])
        border.add_metric(["inside"], current.totals.inside_bytes)
        border.add_metric(["across"], current.totals.across_bytes)
        yield border

        durations_s = [row.seconds for row in current.rounds if row.committed and row.seconds is not None]
        seconds = GaugeMetricFamily("tapestry_round_seconds", "From an update to the new base, in the last round.")
        if durations_s:
            seconds.add_metric([], durations_s[-1])
        yield seconds
