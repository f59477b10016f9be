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

_OF_A_PEER = (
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
    """Host and port from `HOST:PORT`, or from a port alone, which means loopback. Raises UsageError."""
    if (address := host_and_port(text)) is None or not address[1]:
        raise UsageError(f"--metrics: {text!r} is not of the form 127.0.0.1:9100")
    return address


class Metrics(Collector, AbstractContextManager["Metrics"]):
    """Serves one peer's figures while it is open. Pass every event to `see`. Use as a context manager."""

    def __init__(self, endpoint: tuple[str, int]) -> None:
        """Raises NetworkError if the port cannot be opened."""
        self._facts = Facts()
        self.see = PeerEvents(self._take).see
        registry = CollectorRegistry()
        registry.register(self)
        host, port = endpoint
        try:
            self._server, self._thread = start_http_server(port, host, registry)
        except OSError as error:
            raise NetworkError(f"cannot serve metrics on {host}:{port}: {error.strerror}") from None

    def _take(self, seen: Seen) -> None:
        self._facts = apply(self._facts, seen)

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def collect(self) -> Iterator[Metric]:
        now = view(self._facts, unix_s())
        for family, name, field, text in _OF_A_PEER:
            metric = family(name, text, labels=["peer", "region", "member"])
            for row in now.peers:
                if (value := getattr(row, field)) is not None:
                    metric.add_metric([row.peer, row.region, row.member], value)
            yield metric
        sent = CounterMetricFamily("tapestry_sent_bytes", "Payload bytes that left, by kind.", labels=["kind"])
        for kind, count in now.totals.by_kind.items():
            sent.add_metric([kind], count)
        yield sent
        border = CounterMetricFamily("tapestry_border_bytes", "Payload bytes by where they went.", labels=["where"])
        border.add_metric(["inside"], now.totals.inside_bytes)
        border.add_metric(["across"], now.totals.across_bytes)
        yield border
        committed = [row.seconds for row in now.rounds if row.committed and row.seconds is not None]
        seconds = GaugeMetricFamily("tapestry_round_seconds", "From an update to the new base, in the last round.")
        if committed:
            seconds.add_metric([], committed[-1])
        yield seconds
