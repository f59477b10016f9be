"""The HTTP client for metrics services, against servers on loopback: responses, proxies and TLS."""

import asyncio
import base64
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarm.net import web
from swarm.net.web import MAX_ANSWER_BYTES, HttpWeb, Post, WebLostError, WebRefusedError, parse_address, proxy_for
from tests.async_tests import in_real_time

OK_HEADERS = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
OVERSIZED_BODY = bytes(MAX_ANSWER_BYTES + 1)
REQUEST_BODY = b"{}"
SERVICE = parse_address("https://metrics.example")

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)


@asynccontextmanager
async def start_server(handler: Handler, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Serve on loopback, and yield the port. Handlers that still run afterwards are cancelled."""
    handler_tasks: list[asyncio.Task[None]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handler_tasks.append(asyncio.current_task())  # pyright: ignore[reportArgumentType]
        try:
            await handler(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    _, port = server.sockets[0].getsockname()
    try:
        yield port
    finally:
        for task in handler_tasks:
            task.cancel()
        await asyncio.gather(*handler_tasks, return_exceptions=True)
        server.close()


async def post_to_server(response: bytes, *, stays_open: bool) -> bytes:
    """Post to a server that sends `response`, and return the body that the client reads."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(REQUEST_BODY)
        writer.write(response)
        await writer.drain()
        if stays_open:
            await asyncio.Event().wait()

    async with start_server(respond) as port:
        return await HttpWeb(parse_address(f"http://127.0.0.1:{port}")).post(Post("/x", REQUEST_BODY))


def make_self_signed_context(pem_file: Path) -> ssl.SSLContext:
    """Write a certificate for 127.0.0.1 and its key to `pem_file`, and return a server's TLS context for them."""
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        not_valid_before=datetime(2020, 1, 1),
        not_valid_after=datetime(2120, 1, 1),
    )
    hosts = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    certificate = builder.add_extension(hosts, critical=False).sign(key, algorithm=None)
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    pem_file.write_bytes(certificate.public_bytes(Encoding.PEM) + key_pem)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem_file)
    return context


@pytest.mark.parametrize(
    ("response", "stays_open"),
    [
        (OK_HEADERS + b"Content-Length: 5\r\n\r\nhello", True),
        (OK_HEADERS + b"Content-Length: 5\r\n\r\nhello", False),
        (OK_HEADERS + b"Transfer-Encoding: chunked\r\n\r\n2;x=y\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n", True),
        (b"HTTP/1.1 102 Processing\r\n\r\n" + OK_HEADERS + b"content-length: 5\r\n\r\nhello", True),
        (OK_HEADERS + b"\r\nhello", False),
    ],
    ids=["length, open", "length, closed", "chunks", "an interim answer", "to the end"],
)
@in_real_time
async def test_response_body_ends_where_its_headers_specify(response: bytes, stays_open: bool) -> None:
    assert await post_to_server(response, stays_open=stays_open) == b"hello"


@pytest.mark.parametrize(
    ("response", "error_type", "message"),
    [
        (OK_HEADERS + b"Content-Length: 50\r\n\r\nhello", WebLostError, "received 5 bytes"),
        (OK_HEADERS + b"Content-Length: many\r\n\r\n", WebLostError, "Content-Length"),
        (OK_HEADERS + b"Content-Length: %d\r\n\r\n" % 2**30 + OVERSIZED_BODY, WebRefusedError, "more than"),
        (OK_HEADERS + b"Transfer-Encoding: chunked\r\n\r\nfffffff\r\n" + OVERSIZED_BODY, WebRefusedError, "more than"),
        (b"SSH-2.0-x\r\n\r\n", WebLostError, "status line"),
        (b"HTTP/1.1 307 Moved\r\nLocation: /y\r\n\r\n", WebRefusedError, "307 Moved"),
        (b"HTTP/1.1 409 Conflict\r\nContent-Length: 0\r\n\r\n", WebLostError, "409 Conflict"),
        (b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n", WebRefusedError, "403 Forbidden"),
    ],
    ids=["truncated", "invalid length", "too long", "too long a chunk", "no HTTP", "redirect", "conflict", "forbidden"],
)
@in_real_time
async def test_invalid_response_raises(response: bytes, error_type: type[Exception], message: str) -> None:
    """A request is worth repeating after `WebLostError`, but not after `WebRefusedError`."""
    with pytest.raises(error_type, match=message):
        await post_to_server(response, stays_open=False)


@in_real_time
async def test_silent_server_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "ANSWER_LIMIT_S", 0.2)

    with pytest.raises(WebLostError, match="no answer within"):
        await post_to_server(OK_HEADERS + b"\r\nhel", stays_open=True)


@in_real_time
async def test_https_goes_through_the_proxy_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy learns only the service's name and its own password."""
    received = bytearray()

    async def refuse_login(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.extend(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        await writer.drain()

    async with start_server(refuse_login) as proxy_port:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ada:p%40ss@127.0.0.1:{proxy_port}")
        with pytest.raises(WebLostError, match=r"the proxy 127\.0\.0\.1 answers 407"):
            await HttpWeb(SERVICE).post(Post("/secret-path", b"secret-body", {"Authorization": "secret-key"}))

    lines = received.splitlines()
    assert lines[0] == b"CONNECT metrics.example:443 HTTP/1.1"
    assert b"Proxy-Authorization: Basic " + base64.b64encode(b"ada:p@ss") in lines
    assert b"secret" not in received


def test_proxy_is_used_unless_the_host_is_local_or_exempt(monkeypatch: pytest.MonkeyPatch) -> None:
    assert proxy_for(SERVICE) is None

    monkeypatch.setenv("HTTPS_PROXY", "proxy.example:3128")
    assert proxy_for(SERVICE) == "http://proxy.example:3128"
    assert proxy_for(parse_address("http://localhost")) is None

    monkeypatch.setenv("NO_PROXY", "metrics.example")
    assert proxy_for(SERVICE) is None


def test_socks_proxy_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "socks5://proxy.example:1080")

    with pytest.raises(WebRefusedError, match="HTTPS_PROXY"):
        proxy_for(SERVICE)


@in_real_time
async def test_request_goes_only_to_a_trusted_server_and_matches_the_ledger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pem_file = tmp_path / "pem"
    post = Post("/a%20b?c=d", REQUEST_BODY)
    received = bytearray()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.extend(await reader.readuntil(REQUEST_BODY))
        writer.write(OK_HEADERS + b"Content-Length: 2\r\n\r\nok")
        await reader.read()

    async with start_server(respond, make_self_signed_context(pem_file)) as port:
        client = HttpWeb(parse_address(f"https://127.0.0.1:{port}"))
        with pytest.raises(WebLostError, match="CERTIFICATE_VERIFY_FAILED"):
            await client.post(post)

        monkeypatch.setenv("SSL_CERT_FILE", str(pem_file))
        # This path would be sent as /b, which is not what the ledger has recorded.
        with pytest.raises(WebRefusedError, match="on record"):
            await client.post(Post("/a/../b", REQUEST_BODY))
        assert await client.post(post) == b"ok"

    head, _, body = bytes(received).partition(b"\r\n\r\n")
    request_line, *headers = head.split(b"\r\n")
    assert request_line.removesuffix(b" HTTP/1.1") + b"\n" + body == post.ledger_bytes
    header_names = {header.split(b":")[0].decode() for header in headers}
    assert header_names == {"Host", "Connection", "User-Agent", "Content-Type", "Content-Length"}
