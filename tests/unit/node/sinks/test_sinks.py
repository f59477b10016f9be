"""Sending a round's metrics, called *figures*, to services such as Weights & Biases (W&B) and Trackio.

A *sink* is such a service, as the user names it. Each request needs a permit and a ledger entry, and the training loss
is sent only if the data is open. A `Reporter` queues the figures for one service's client, and retries.
"""

import asyncio
import json
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import blake3
import msgspec
import pytest

from peers.running.sinks import parse_sink
from swarm import events
from swarm.errors import PolicyError, UsageError
from swarm.net.web import (
    MAX_ANSWER_BYTES,
    Address,
    AuditedWeb,
    HttpWeb,
    Post,
    WebLostError,
    WebRefusedError,
    parse_address,
)
from swarm.node.lifecycle.config import Service
from swarm.node.sinks.process import client_of
from swarm.node.sinks.reporter import MAX_WAITING, Author, Reporter
from swarm.node.sinks.trackio import Trackio
from swarm.node.sinks.wandb import Wandb
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Decision, Denied, Kind, Permit, read_decision
from swarm.sovereignty.privacy import Budget
from swarm.sovereignty.uses import Privacy
from swarm.telemetry.figures import Figures, FiguresCollector
from tests.async_tests import in_real_time, in_virtual_time
from tests.lab.ecosystem.stand_in import ENTITY, Received, StandIn, right_answer

SERVICE_URL = "https://metrics.example"
OTHER_URL = "https://other.example"
WANDB_URL = "https://api.wandb.ai"
HUGGING_FACE_SPACE_URL = "https://some-team-loom.hf.space/"
PROJECT = "loom"
AUTHOR = Author(run_id="ab" * 32, run_name="spring", peer="12D3KooWpeer", region="eu")
API_KEY = "a-key-nobody-may-see"


@dataclass
class MemoryWeb:
    """A stand-in for the HTTP client, which keeps each request and answers it with a function."""

    answer: Callable[[Post], bytes] = lambda post: b'{"data": null}'
    posts: list[Post] = field(default_factory=list)

    @property
    def address(self) -> Address:
        return parse_address(SERVICE_URL)

    async def post(self, post: Post) -> bytes:
        self.posts.append(post)
        return self.answer(post)


@dataclass
class LedgerFile:
    path: Path
    ledger: Ledger

    def audit(self, web: HttpWeb | MemoryWeb) -> AuditedWeb:
        """Wrap an HTTP client so that it enters each request in this ledger."""

        async def record(address: str, content: bytes) -> None:
            self.ledger.record(address, Kind.FIGURES, content, "permit")

        return AuditedWeb(web, record)

    def read_entries(self) -> list[dict]:
        entries = [json.loads(line) for line in self.path.read_text().splitlines()]
        return [entry for entry in entries if entry["kind"] == Kind.FIGURES]


@pytest.fixture
def ledger_file(tmp_path: Path) -> Iterator[LedgerFile]:
    path = tmp_path / "ledger.jsonl"
    with Ledger(path, clock=lambda: 0.0) as ledger:
        yield LedgerFile(path, ledger)


def make_policy(permitted_url: str, restrictions: Restrictions) -> ActivePolicy:
    return ActivePolicy(digest="ff" * 32, restrictions=restrictions, figures_to=frozenset({permitted_url}))


def make_figures(round_number: int) -> Figures:
    return Figures(round=round_number, at=1_000.0 + round_number, seconds=0.5, peers=3, counted=2, loss=2.5, tokens=640)


def connect_to(service: StandIn) -> HttpWeb:
    return HttpWeb(parse_address(service.address))


# --- The data policy --------------------------------------------------------------------------------------------------


def test_figures_go_to_no_address_that_the_policy_does_not_name() -> None:
    decisions: list[Decision] = []
    policy = make_policy(SERVICE_URL, Restrictions(label=Label.OPEN))
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, policy=policy, on_decision=decisions.append)

    denial = gate.check_figures(address=OTHER_URL)
    permit = gate.check_figures(address=SERVICE_URL)

    assert isinstance(denial, Denied)
    assert denial.code == "service_not_named"
    assert OTHER_URL in denial.reason

    assert isinstance(permit, Permit)
    assert [kind for kind in Kind if permit.covers(kind, SERVICE_URL)] == [Kind.FIGURES]
    assert not permit.covers(Kind.FIGURES, OTHER_URL)
    assert not gate.protocol_permit.covers(Kind.FIGURES, SERVICE_URL)

    assert [decision.verdict for decision in decisions] == ["denied", "permit"]
    for decision in decisions:
        assert decision.subject == "figures"
        assert read_decision(decision.line) is not None


@pytest.mark.parametrize("label", list(Label))
@pytest.mark.parametrize("protections", [(), (Privacy.DP,), (Privacy.SECAGG,)])
def test_loss_is_exported_only_for_open_data_without_privacy_protection(
    label: Label, protections: tuple[Privacy, ...]
) -> None:
    policy = make_policy(SERVICE_URL, Restrictions(label=label, privacy=frozenset(protections)))

    gate = Gate(region="eu", label=label, min_contributors=1, policy=policy)

    assert gate.may_export_loss == (label is Label.OPEN and not protections)


def test_loss_is_not_exported_under_a_privacy_budget() -> None:
    budget = Budget(unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0)

    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, budget=budget)

    assert not gate.may_export_loss


# --- What is reported -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("with_loss", [False, True])
def test_round_is_reported_once_it_is_committed(with_loss: bool) -> None:
    collector = FiguresCollector()
    events_before_the_commit = [
        events.TrainingProgress(round=7, step=1, loss=9.0, tokens=64, tokens_per_s=128.0),
        events.UpdateReady(round=7, tokens=640, loss=2.5, steps=10),
        events.BytesOut(round=6, by_kind={"update": 70, "vote": 30}, peers=3, inside_bytes=90, across_bytes=10),
    ]
    commit = events.RoundCommitted(
        round=7, attempt=1, peers=("a", "b", "c"), contributors=("a", "b"), voters=3, state_digest="d", seconds=0.5
    )

    for event in events_before_the_commit:
        assert collector.see(5.0, event, with_loss=with_loss) is None
    figures = collector.see(6.0, commit, with_loss=with_loss)

    expected = {"round": 7, "at": 6.0, "seconds": 0.5, "peers": 3, "counted": 2, "tokens": 640, "tokens_per_s": 128.0}
    expected |= {"sent_bytes": 70 + 30, "inside_bytes": 90, "across_bytes": 10}
    if with_loss:
        expected["loss"] = 2.5
    assert msgspec.to_builtins(figures) == expected

    # A round in which this peer made no update does not repeat the figures of the last one.
    next_figures = collector.see(7.0, msgspec.structs.replace(commit, round=8), with_loss=True)
    assert next_figures is not None
    assert next_figures.loss is None
    assert next_figures.tokens == 0


@in_real_time
async def test_requests_that_arrive_match_the_ledger(service: StandIn, ledger_file: LedgerFile) -> None:
    web = ledger_file.audit(connect_to(service))

    for client in (Wandb(PROJECT, AUTHOR, API_KEY), Trackio(PROJECT, AUTHOR, API_KEY)):
        await client.send_figures(web, [make_figures(1), make_figures(2)])
        await client.send_figures(web, [make_figures(3)])
        await client.end(web)

    # Each client sends two batches, and W&B's also opens and closes its run.
    assert len(service.received) == 2 + 2 + 2
    for entry, request in zip(ledger_file.read_entries(), service.received, strict=True):
        assert entry["digest"] == blake3.blake3(request.on_record).hexdigest()
        assert entry["bytes"] == len(request.on_record)
        assert entry["peer"] == parse_address(service.address).origin

    wandb_rows = service.history()
    assert [row["_step"] for row in wandb_rows] == [0, 1, 2]
    assert [row["round"] for row in wandb_rows] == [1, 2, 3]
    for row in wandb_rows:
        assert set(row) == {"_step", "_timestamp", "round", "at", "seconds", "peers", "counted", "loss", "tokens"}
    assert service.at("/file_stream")[0].path.startswith(f"/files/{ENTITY}/{PROJECT}/")
    assert service.at("/file_stream")[-1].json["complete"]

    trackio_rows = service.logs()
    assert [row["step"] for row in trackio_rows] == [1, 2, 3]
    assert service.at("/api/bulk_log")[0].headers["x-trackio-write-token"] == API_KEY


# --- The services -----------------------------------------------------------------------------------------------------


@in_real_time
async def test_restarted_peer_resumes_its_wandb_run(service: StandIn, ledger_file: LedgerFile) -> None:
    earlier_rows = 40
    service.lines_before = earlier_rows
    web = ledger_file.audit(connect_to(service))

    for _ in range(2):
        new_client = Wandb(PROJECT, AUTHOR, API_KEY)
        await new_client.send_figures(web, [make_figures(41)])

    run_names = {request.json["variables"]["name"] for request in service.at("/graphql")}
    assert len(run_names) == 1
    assert service.at("/file_stream")[0].json["files"]["wandb-history.jsonl"]["offset"] == earlier_rows
    assert service.history()[0]["_step"] == earlier_rows


@pytest.mark.parametrize(
    ("status", "body", "error_type", "message"),
    [
        (503, b"", WebLostError, "503"),
        (408, b"", WebLostError, "408"),
        (409, b"", WebLostError, "409"),
        (425, b"", WebLostError, "425"),
        (429, b"", WebLostError, "429"),
        (401, b"", WebRefusedError, "401"),
        (302, b"", WebRefusedError, "302"),
        (200, b"<html>", WebRefusedError, "as Weights & Biases does"),
        (200, b'{"errors": [{"message": "no such entity"}]}', WebRefusedError, "no such entity"),
        pytest.param(200, b" " * (MAX_ANSWER_BYTES + 1), WebRefusedError, "more than", id="too long"),
    ],
)
@in_real_time
async def test_error_response_of_a_service_raises_and_is_not_followed(
    service: StandIn, status: int, body: bytes, error_type: type[Exception], message: str
) -> None:
    """A request is repeated after `WebLostError`, but not after `WebRefusedError`."""
    service.status = status
    service.answer = body

    with pytest.raises(error_type, match=message):
        await Wandb(PROJECT, AUTHOR, API_KEY).send_figures(connect_to(service), [make_figures(1)])

    assert not service.at("/elsewhere"), "that is where the stand-in's redirect points"


@in_real_time
async def test_unreachable_service_is_a_retryable_error() -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        _, port = not_listening.getsockname()

        with pytest.raises(WebLostError):
            await HttpWeb(parse_address(f"http://127.0.0.1:{port}")).post(Post("/x", b"{}"))


@pytest.mark.parametrize(
    "post", [Post("/x", b"", {"Key": "a\r\nEvil: b"}), Post("/x HTTP/1.1\r\nEvil: b", b"")], ids=["header", "path"]
)
@in_real_time
async def test_no_header_can_be_smuggled_in(service: StandIn, post: Post) -> None:
    with pytest.raises(WebRefusedError):
        await connect_to(service).post(post)

    assert not service.received


def answer_like_the_real_service(post: Post) -> bytes:
    return json.dumps(right_answer(Received("POST", post.path, {}, post.body), 0)).encode()


async def report_one_long_round(client: Wandb | Trackio, ledger_file: LedgerFile) -> list[Post]:
    """Report one round after 100 idle seconds, and return all requests until another 100 seconds have passed."""
    web = MemoryWeb(answer_like_the_real_service)
    reporter = Reporter("the service", client, ledger_file.audit(web), notify=print)
    reporting = asyncio.create_task(reporter.run())
    await asyncio.sleep(100)
    assert not web.posts, "nothing is sent before the first round"

    reporter.send_figures(make_figures(1))
    await asyncio.sleep(100)
    reporting.cancel()
    return web.posts


@in_virtual_time
async def test_heartbeats_keep_a_wandb_run_alive_during_a_long_round(ledger_file: LedgerFile) -> None:
    posts = await report_one_long_round(Wandb(PROJECT, AUTHOR, API_KEY), ledger_file)

    # Two requests open the run and report the round. Then comes an empty one every half minute.
    assert [post.body for post in posts[2:]] == [b"{}"] * 3
    assert len(ledger_file.read_entries()) == len(posts)


@in_virtual_time
async def test_trackio_gets_no_heartbeats(ledger_file: LedgerFile) -> None:
    posts = await report_one_long_round(Trackio(PROJECT, AUTHOR, API_KEY), ledger_file)

    assert len(posts) == 1
    assert len(ledger_file.read_entries()) == 1


def post_to_trackio(url: str, monkeypatch: pytest.MonkeyPatch) -> Post:
    """Return the request with which a round would be reported to a Trackio server at `url`."""
    monkeypatch.setenv("TRACKIO_SERVER_URL", url)
    monkeypatch.setenv("TRACKIO_WRITE_TOKEN", API_KEY)
    client = client_of(Service(kind="trackio", project=PROJECT, address=url), AUTHOR)
    web = MemoryWeb()
    asyncio.run(client.send_figures(web, [make_figures(1)]))
    (post,) = web.posts
    return post


def test_a_space_gets_a_hugging_face_token_and_other_servers_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_x")

    to_space = post_to_trackio(HUGGING_FACE_SPACE_URL, monkeypatch)
    to_own_server = post_to_trackio(f"{SERVICE_URL}/", monkeypatch)

    assert json.loads(to_space.body)["kwargs"]["hf_token"] == "hf_x"
    assert to_space.headers == {"Authorization": "Bearer hf_x"}
    assert json.loads(to_own_server.body)["kwargs"]["hf_token"] is None
    assert to_own_server.headers == {"x-trackio-write-token": API_KEY}


def test_a_space_needs_a_hugging_face_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HF_TOKEN", raising=False)

    with pytest.raises(WebRefusedError, match="HF_TOKEN"):
        post_to_trackio(HUGGING_FACE_SPACE_URL, monkeypatch)


@dataclass
class FailingClient:
    """A service's client that raises `error` for as long as that is set."""

    error: Exception | None
    attempts: int = 0
    delivered_rounds: list[int] = field(default_factory=list)
    has_ended: bool = False

    async def send_figures(self, web: object, batch: list[Figures]) -> None:
        self.attempts += 1
        if self.error is not None:
            raise self.error
        self.delivered_rounds += [figures.round for figures in batch]

    async def end(self, web: object) -> None:
        self.has_ended = True


@in_virtual_time
async def test_unavailable_service_gets_the_queued_metrics_when_it_returns() -> None:
    client = FailingClient(WebLostError("nobody there"))
    notes: list[str] = []
    reporter = Reporter("the service", client, MemoryWeb(), notes.append)
    reporting = asyncio.create_task(reporter.run())
    round_numbers = list(range(MAX_WAITING + 5))

    for round_number in round_numbers:
        reporter.send_figures(make_figures(round_number))
    await asyncio.sleep(3600)
    assert 5 < client.attempts < 20, "the pauses between attempts grow"

    client.error = None
    await asyncio.sleep(1200)
    reporting.cancel()
    await reporter.end()

    assert client.delivered_rounds == round_numbers[-MAX_WAITING:]
    assert notes == ["figures for the service wait: nobody there", "the service answers again"]
    assert client.has_ended


@in_virtual_time
async def test_a_service_that_refuses_is_asked_once() -> None:
    client = FailingClient(WebRefusedError("no such key"))
    notes: list[str] = []
    reporter = Reporter("the service", client, MemoryWeb(), notes.append)
    reporting = asyncio.create_task(reporter.run())

    for round_number in range(3):
        reporter.send_figures(make_figures(round_number))
        await asyncio.sleep(1)
    assert not reporting.done(), "a refusal must not make the task fail"
    reporting.cancel()
    await reporter.end()

    assert client.attempts == 1
    assert notes == ["no more figures for the service: no such key"]
    assert not client.has_ended


# --- What a user types ------------------------------------------------------------------------------------------------
# The second argument of `parse_sink` lists the addresses that the data policy permits.


def test_wandb_sink_has_a_default_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", API_KEY)
    monkeypatch.delenv("WANDB_BASE_URL", raising=False)

    sink = parse_sink("wandb:loom", [WANDB_URL])

    assert sink.kind == "wandb"
    assert sink.project == "loom"
    assert sink.address == WANDB_URL


def test_trackio_sink_takes_its_address_from_the_environment_without_the_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRACKIO_SERVER_URL", f"{SERVICE_URL}/t/?write_token={API_KEY}")

    sink = parse_sink("trackio:loom", [SERVICE_URL])

    assert sink.address == f"{SERVICE_URL}/t/"
    assert API_KEY not in msgspec.json.encode(sink).decode()


@pytest.mark.parametrize("text", ["wandb", "wandb:", "other:x", "wandb:a\nb", ":x", "wandb:" + "x" * 200])
def test_malformed_sink_is_refused(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", API_KEY)

    with pytest.raises(UsageError):
        parse_sink(text, [WANDB_URL])


@pytest.mark.parametrize(
    ("text", "variable"), [("trackio:loom", "TRACKIO_SERVER_URL"), ("wandb:loom", "WANDB_API_KEY")]
)
def test_sink_without_its_variable_is_refused(text: str, variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(variable, raising=False)
    monkeypatch.delenv("WANDB_BASE_URL", raising=False)

    with pytest.raises(UsageError, match=variable):
        parse_sink(text, [WANDB_URL])


def test_sink_that_the_policy_does_not_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", API_KEY)
    monkeypatch.delenv("WANDB_BASE_URL", raising=False)

    with pytest.raises(PolicyError, match="figures_to") as raised:
        parse_sink("wandb:loom", [])

    assert raised.value.code == "service_not_named"


@pytest.mark.parametrize(
    "text",
    [
        "metrics.example",
        "http://metrics.example",
        "ftp://x",
        "https://",
        "https://me:pw@x",
        "https://x/?key=1",
        "https://[x",
    ],
)
def test_unencrypted_or_malformed_address_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_address(text)


def test_address_on_this_machine_needs_no_encryption() -> None:
    assert parse_address("http://[::1]:8080/at/").origin == "http://[::1]:8080"


def test_path_of_an_address_is_the_prefix_of_its_requests() -> None:
    assert parse_address("https://x:8443/at/").prefix == "/at"
