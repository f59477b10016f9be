"""The HTTP client on loopback: responses arrive whole, whichever end closes, and also through a proxy."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from datetime import datetime
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from swarm.net import web
from swarm.net.web import MAX_ANSWER_BYTES, HttpWeb, Post, WebLostError, WebRefusedError, parse_address, proxy_for

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
TOO_MUCH = bytes(MAX_ANSWER_BYTES + 1)
Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"):
        monkeypatch.delenv(name, raising=False)


async def serving(talk: Talk, ask: Callable[[int], Awaitable[bytes]], tls: ssl.SSLContext | None = None) -> bytes:
    """The result of `ask`, which is called with the port of a server on loopback that runs `talk`."""
    talks: list[asyncio.Task[None]] = []

    async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        talks.append(asyncio.current_task())  # pyright: ignore[reportArgumentType]
        try:
            await talk(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(take, "127.0.0.1", 0, ssl=tls)
    try:
        return await ask(server.sockets[0].getsockname()[1])
    finally:
        for each in talks:
            each.cancel()
        await asyncio.gather(*talks, return_exceptions=True)
        server.close()


def answer_to(answer: bytes, *, stays: bool) -> bytes:
    """The result of a POST to a server that sends `answer`, and then closes the connection unless it `stays` open."""

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"{}")
        writer.write(answer)
        await writer.drain()
        if stays:
            await asyncio.Event().wait()

    async def ask(port: int) -> bytes:
        return await HttpWeb(parse_address(f"http://127.0.0.1:{port}")).post(Post("/x", b"{}"))

    return asyncio.run(serving(talk, ask))


@pytest.mark.parametrize(
    ("answer", "stays"),
    [
        (HEAD + b"Content-Length: 5\r\n\r\nhello", True),
        (HEAD + b"Content-Length: 5\r\n\r\nhello", False),
        (HEAD + b"Transfer-Encoding: chunked\r\n\r\n2;x=y\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n", True),
        (b"HTTP/1.1 102 Processing\r\n\r\n" + HEAD + b"content-length: 5\r\n\r\nhello", True),
        (HEAD + b"\r\nhello", False),
    ],
    ids=["length, open", "length, closed", "chunks", "an interim answer", "to the end"],
)
def test_response_body_ends_where_its_headers_specify(answer: bytes, stays: bool) -> None:
    assert answer_to(answer, stays=stays) == b"hello"


@pytest.mark.parametrize(
    ("answer", "error", "words"),
    [
        (HEAD + b"Content-Length: 50\r\n\r\nhello", WebLostError, "received 5 bytes"),
        (HEAD + b"Content-Length: many\r\n\r\n", WebLostError, "Content-Length"),
        (HEAD + b"Content-Length: %d\r\n\r\n" % 2**30 + TOO_MUCH, WebRefusedError, "more than"),
        (HEAD + b"Transfer-Encoding: chunked\r\n\r\nfffffff\r\n" + TOO_MUCH, WebRefusedError, "more than"),
        (b"SSH-2.0-x\r\n\r\n", WebLostError, "status line"),
        (b"HTTP/1.1 307 Moved\r\nLocation: /y\r\n\r\n", WebRefusedError, "307 Moved"),
        (b"HTTP/1.1 409 Conflict\r\nContent-Length: 0\r\n\r\n", WebLostError, "409 Conflict"),
        (b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n", WebRefusedError, "403 Forbidden"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_response_raises(answer: bytes, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        answer_to(answer, stays=False)


def test_https_goes_through_the_proxy_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy hears only the service's name and its own password; here it refuses."""
    heard = bytearray()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.extend(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
        await writer.drain()

    async def ask(port: int) -> bytes:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ada:p%40ss@127.0.0.1:{port}")
        post = Post("/secret-path", b"secret-body", {"Authorization": "secret-key"})
        return await HttpWeb(parse_address("https://metrics.example")).post(post)

    with pytest.raises(WebLostError, match=r"the proxy 127\.0\.0\.1 answers 407"):
        asyncio.run(serving(talk, ask))
    lines = heard.decode().splitlines()
    assert lines[0] == "CONNECT metrics.example:443 HTTP/1.1"
    assert "Proxy-Authorization: Basic YWRhOnBAc3M=" in lines
    assert b"secret" not in heard


def test_which_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    assert proxy_for(parse_address("https://metrics.example")) is None
    monkeypatch.setenv("HTTPS_PROXY", "proxy.example:3128")
    assert proxy_for(parse_address("https://metrics.example")) == "http://proxy.example:3128"
    assert proxy_for(parse_address("http://localhost")) is None
    monkeypatch.setenv("NO_PROXY", "metrics.example")
    assert proxy_for(parse_address("https://metrics.example")) is None
    monkeypatch.setenv("HTTPS_PROXY", "socks5://proxy.example:1080")
    with pytest.raises(WebRefusedError, match="HTTPS_PROXY"):
        proxy_for(parse_address("https://elsewhere.example"))


def test_silent_server_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "ANSWER_LIMIT_S", 0.2)
    with pytest.raises(WebLostError, match="no answer within"):
        answer_to(HEAD + b"\r\nhel", stays=True)


def self_signed(path: Path) -> ssl.SSLContext:
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=test")
    made = x509.CertificateBuilder(name, name, key.public_key(), 1, datetime(2020, 1, 1), datetime(2120, 1, 1))
    made = made.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), False)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(made.sign(key, None).public_bytes(Encoding.PEM) + secret)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


def test_request_goes_only_to_a_trusted_server_and_matches_the_ledger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    post = Post("/a%20b?c=d", b"{}")
    heard = bytearray()
    tls = self_signed(tmp_path / "pem")

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.extend(await reader.readuntil(b"{}"))
        writer.write(HEAD + b"Content-Length: 2\r\n\r\nok")
        await reader.read()

    async def ask(port: int) -> bytes:
        service = HttpWeb(parse_address(f"https://127.0.0.1:{port}"))
        with pytest.raises(WebLostError, match="CERTIFICATE_VERIFY_FAILED"):
            await service.post(post)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "pem"))
        with pytest.raises(WebRefusedError, match="on record"):
            await service.post(Post("/a/../b", b"{}"))
        return await service.post(post)

    assert asyncio.run(serving(talk, ask, tls)) == b"ok"
    first, *headers, _, body = bytes(heard).split(b"\r\n")
    assert first.removesuffix(b" HTTP/1.1") + b"\n" + body == post.ledger_bytes
    names = {line.split(b":")[0].decode() for line in headers}
    assert names == {"Host", "Connection", "User-Agent", "Content-Type", "Content-Length"}
