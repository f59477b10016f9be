"""Requests to a service that is no peer: POSTs over HTTPS.

A peer with data sends them only by `AuditedWeb`. The ledger counts and digests a request's line and body. Other headers
(the key among them) and encryption come on top. No redirect is followed: a permit is for one address.

A proxy that the environment names (`HTTPS_PROXY`, unless `NO_PROXY` has the host) passes encrypted bytes on: it learns
the service's name and no more. httpx2 speaks the protocol.
"""

import asyncio
import ipaddress
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol
from urllib.parse import quote, urlsplit

from swarm.errors import UsageError
from swarm.net.proxy import HTTPS_PORT, Proxy, ProxyError, Target, is_exempt

ANSWER_LIMIT_S = 10.0
MAX_ANSWER_BYTES = 262_144
_WORTH_ANOTHER_TRY = (408, 409, 425, 429)
MAX_REQUEST_BYTES = 1_048_576
_HEADERS = {"Connection": "close", "User-Agent": "tapestry", "Content-Type": "application/json"}


class WebLostError(Exception):
    """No answer: nobody there, too slow, or a server in trouble (status 408, 409, 425, 429, or 500 and above). Worth
    trying again."""


class WebRefusedError(Exception):
    """The server understood and said no, or is not what it was taken for. Not worth trying again."""


@dataclass(frozen=True)
class Address:
    """Where a service is: scheme and authority are what a policy and a permit name."""

    origin: str
    """Such as https://api.wandb.ai, or http://127.0.0.1:8080."""
    prefix: str = ""
    """The beginning of every path, without a slash at its end."""


@dataclass(frozen=True)
class Post:
    """One request. `headers` are not on record: they hold keys."""

    path: str
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    @property
    def ledger_bytes(self) -> bytes:
        """The bytes that the ledger counts."""
        return b"POST %s\n%s" % (self.path.encode(), self.body)


class Web(Protocol):
    """Posts to one address."""

    @property
    def address(self) -> Address: ...

    async def post(self, post: Post) -> bytes:
        """The answer's body. Raises WebLostError or WebRefusedError."""
        ...


def parse_address(text: str) -> Address:
    """An address as a person writes it: `https://HOST[:PORT][/PREFIX]`; without encryption on loopback only.

    Raises:
        UsageError: anything else.
    """
    try:
        parts = urlsplit(text.strip())
        host, port = parts.hostname or "", parts.port
    except ValueError:
        raise UsageError(f"{text!r} is no web address") from None
    if parts.scheme not in ("http", "https") or not host or not host.isascii() or not host.isprintable():
        raise UsageError(f"{text!r} is not of the form https://HOST[:PORT]")
    if parts.username is not None or parts.query or parts.fragment:
        raise UsageError("a service's address holds no user, query or fragment: keys come from the environment")
    if parts.scheme == "http" and not _is_loopback(host):
        raise UsageError(f"{text!r}: figures and keys go unencrypted to this machine only: use https")
    named = f"[{host}]" if ":" in host else host
    return Address(f"{parts.scheme}://{named}{'' if port is None else f':{port}'}", parts.path.rstrip("/"))


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


class AuditedWeb:
    """A trainer's node posts only this way: each request is on record before it goes."""

    def __init__(self, web: Web, record: Callable[[str, bytes], Awaitable[None]]) -> None:
        """`record` gets the address and the bytes to be counted. It raises an error if the request must not go."""
        self._web = web
        self._record = record

    async def post(self, post: Post) -> bytes:
        """Posts. Raises as `Web.post`, and as `record`: then nothing was sent."""
        content = post.ledger_bytes
        if len(content) > MAX_REQUEST_BYTES:
            raise WebRefusedError(f"a request of {len(content)} bytes is longer than {MAX_REQUEST_BYTES}")
        await self._record(self._web.address.origin, content)
        return await self._web.post(post)


@dataclass(frozen=True)
class HttpWeb:
    """Over the network: one connection for each request, with certificates checked against the system's."""

    address: Address

    async def post(self, post: Post) -> bytes:
        import httpx2  # the node and the command import this module too, and send nothing

        if not all(text.isascii() and text.isprintable() for text in (post.path, *post.headers.values())):
            raise WebRefusedError("its path or key has characters that no request can have")
        proxy = proxy_for(self.address)
        try:
            url = f"{self.address.origin}{self.address.prefix}{post.path}"
            request = httpx2.Request("POST", url, headers={**_HEADERS, **post.headers}, content=post.body)
            if not request.url.raw_path.endswith(post.path.encode()):
                raise WebRefusedError("its path would not be sent as it is on record")
            # A bare transport adds nothing to the request: no redirect, retry, cookie or password from .netrc.
            transport = httpx2.AsyncHTTPTransport(verify=ssl.create_default_context(), proxy=proxy)
            async with asyncio.timeout(ANSWER_LIMIT_S), transport:
                answer = await transport.handle_async_request(request)
                if not answer.is_success:
                    is_passing = answer.status_code in _WORTH_ANOTHER_TRY or answer.status_code >= 500
                    cause = f"it answers {answer.status_code} {answer.reason_phrase}"
                    raise WebLostError(cause) if is_passing else WebRefusedError(cause)
                body = b""
                async for part in answer.aiter_raw():  # never decompressed, so the limit holds
                    body += part
                    if len(body) > MAX_ANSWER_BYTES:
                        raise WebRefusedError(f"it answers more than {MAX_ANSWER_BYTES} bytes")
                return body
        except TimeoutError:
            raise WebLostError(f"no answer within {ANSWER_LIMIT_S:.0f} s") from None
        except httpx2.ProxyError as error:
            raise WebLostError(f"the proxy {urlsplit(proxy).hostname} answers {error}") from None
        except (httpx2.InvalidURL, httpx2.LocalProtocolError):  # their messages may quote a key
            raise WebRefusedError("its address or key has characters that no request can have") from None
        except (OSError, httpx2.TransportError) as error:
            raise WebLostError(str(error) or type(error).__name__) from None


def proxy_for(address: Address) -> str | None:
    """The proxy on the way to an HTTPS host, if there is one. Raises WebRefusedError for one that is no HTTP proxy."""
    service = urlsplit(address.origin)
    if service.scheme == "http" or is_exempt(Target(service.hostname or "", service.port or HTTPS_PORT)):
        return None
    try:
        proxy = Proxy.from_environment()
    except ProxyError as error:
        raise WebRefusedError(str(error)) from None
    if proxy is None:
        return None
    return f"http://{quote(proxy.credentials, safe=':%')}@{proxy.at}" if proxy.credentials else f"http://{proxy.at}"
