"""Tests a peer's `--metrics` option, which serves its figures to Prometheus."""

import socket
import urllib.request

import pytest
from prometheus_client.parser import text_string_to_metric_families

from peers.running.metrics import Metrics, parse_endpoint
from swarm import events
from swarm.errors import NetworkError, UsageError
from tests.unit.telemetry.sample_run import SAMPLE_ROUNDS, make_run_events


def find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def read_metric(scrape: str, name: str, **labels: str) -> float:
    """Return the value of the one sample that has this name and these labels."""
    values: list[float] = []
    for family in text_string_to_metric_families(scrape):
        values += [
            sample.value for sample in family.samples if sample.name == name and labels.items() <= sample.labels.items()
        ]
    (value,) = values
    return value


def test_a_scrape_reads_the_figures_of_the_peers_events() -> None:
    peer = make_run_events()[0].peer
    own_events = [observed for observed in make_run_events() if observed.peer == peer]
    port = find_free_port()

    with Metrics(("127.0.0.1", port)) as metrics:
        for observed in own_events:
            metrics.see(events.Stamped(at=observed.at, event=observed.event))
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as response:
            scrape = response.read().decode()

    assert read_metric(scrape, "tapestry_round", peer=peer) == SAMPLE_ROUNDS
    assert read_metric(scrape, "tapestry_round_seconds") == 0.5
    assert read_metric(scrape, "tapestry_loss", peer=peer) == 2.0
    # In each round of the sample run, the peer sends 1,000 bytes within its region and 1,000 to another one.
    # Updates make up 1,500 of them.
    assert read_metric(scrape, "tapestry_border_bytes_total", where="inside") == 1000 * SAMPLE_ROUNDS
    assert read_metric(scrape, "tapestry_border_bytes_total", where="across") == 1000 * SAMPLE_ROUNDS
    assert read_metric(scrape, "tapestry_sent_bytes_total", kind="update") == 1500 * SAMPLE_ROUNDS


@pytest.mark.parametrize(
    ("text", "host"), [("9100", "127.0.0.1"), ("127.0.0.1:9100", "127.0.0.1"), ("[::1]:9100", "::1")]
)
def test_an_endpoint_is_on_loopback_unless_it_names_a_host(text: str, host: str) -> None:
    assert parse_endpoint(text) == (host, 9100)


@pytest.mark.parametrize("text", ["", "localhost", "127.0.0.1:", "127.0.0.1:0", "127.0.0.1:65536", "1:x", "1:٣"])
def test_invalid_endpoint_gives_a_clear_error(text: str) -> None:
    with pytest.raises(UsageError, match="--metrics"):
        parse_endpoint(text)


def test_port_in_use_gives_a_clear_error() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()

        with pytest.raises(NetworkError, match="cannot serve metrics"):
            Metrics(listener.getsockname())
