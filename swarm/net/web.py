"""Sends HTTPS POST requests to services outside the run, such as experiment trackers.

A peer that has data sends them only through `AuditedWeb`, which first writes each request to the ledger. The entry
covers the request's path and body, but not its headers, which hold the service's key. Redirects are never followed,
because a permit is valid for one address only.

If the environment names a proxy (`HTTPS_PROXY`, unless `NO_PROXY` lists the host), that proxy only passes encrypted
bytes on, so it learns nothing but the service's name.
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
_RETRYABLE_STATUSES = (408, 409, 425, 429)
MAX_REQUEST_BYTES = 1_048_576
_HEADERS = {"Connection": "close", "User-Agent": "tapestry", "Content-Type": "application/json"}


class WebLostError(Exception):
    """A request failed in a way that is worth retrying.

    The server was unreachable or too slow, or it answered with status 408, 409, 425, 429, or 500 and above.
    """


class WebRefusedError(Exception):
    """A request failed in a way that is not worth retrying, because the server refused it or is the wrong server."""


@dataclass(frozen=True)
class Address:
    """The location of a service. Policies and permits name only its `origin`."""

    origin: str
    """The scheme, host and port, such as https://api.wandb.ai or http://127.0.0.1:8080."""
    prefix: str = ""
    """The beginning of every request's path, without a trailing slash."""


@dataclass(frozen=True)
class Post:
    """One request. Its `headers` hold keys, so they appear in neither the ledger nor its repr."""

    path: str
    body: bytes
    headers: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    @property
    def ledger_bytes(self) -> bytes:
        """The bytes that the ledger counts and hashes for this request."""
        return b"POST %s\n%s" % (self.path.encode(), self.body)


class Web(Protocol):
    """A client that posts to one service."""

    @property
    def address(self) -> Address: ...

    async def post(self, post: Post) -> bytes:
        """Send a request, and return the answer's body. Raises WebLostError or WebRefusedError."""
        ...


def parse_address(text: str) -> Address:
    """Parse a service's address, which has the form `https://HOST[:PORT][/PREFIX]`. Only loopback may use plain http.

    Raises:
        UsageError: The text has any other form.
    """
    try:
        parts = urlsplit(text.strip())
        host = parts.hostname or ""
        port = parts.port
    except ValueError:
        raise UsageError(f"{text!r} is no web address") from None
    if parts.scheme not in ("http", "https") or not host or not host.isascii() or not host.isprintable():
        raise UsageError(f"{text!r} is not of the form https://HOST[:PORT]")
    if parts.username is not None or parts.query or parts.fragment:
        raise UsageError("a service's address holds no user, query or fragment: keys come from the environment")
    if parts.scheme == "http" and not _is_loopback(host):
        raise UsageError(f"{text!r}: figures and keys go unencrypted to this machine only: use https")

    authority = f"[{host}]" if ":" in host else host
    if port is not None:
        authority += f":{port}"
    return Address(f"{parts.scheme}://{authority}", parts.path.rstrip("/"))


def _is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


class AuditedWeb:
    """A client that records each request before sending it. A trainer's node may post only through this class."""

    def __init__(self, web: Web, record: Callable[[str, bytes], Awaitable[None]]) -> None:
        """Wrap a client. `record` receives each request's origin and bytes, and raises if it must not be sent."""
        self._web = web
        self._record = record

    async def post(self, post: Post) -> bytes:
        """Record and send a request. Raises the errors of `Web.post`, or those of `record` if nothing was sent."""
        content = post.ledger_bytes
        if len(content) > MAX_REQUEST_BYTES:
            raise WebRefusedError(f"a request of {len(content)} bytes is longer than {MAX_REQUEST_BYTES}")
        await self._record(self._web.address.origin, content)
        return await self._web.post(post)


@dataclass(frozen=True)
class HttpWeb:
    """The real client. It opens one connection for each request, and verifies certificates against the system's."""

    address: Address

    async def post(self, post: Post) -> bytes:
        import httpx2  # Imported late, because most processes that import this module never send anything.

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
                    cause = f"it answers {answer.status_code} {answer.reason_phrase}"
                    if answer.status_code in _RETRYABLE_STATUSES or answer.status_code >= 500:
                        raise WebLostError(cause)
                    raise WebRefusedError(cause)

                body = b""
                async for part in answer.aiter_raw():  # Raw bytes, because decompression could defeat the size limit.
                    body += part
                    if len(body) > MAX_ANSWER_BYTES:
                        raise WebRefusedError(f"it answers more than {MAX_ANSWER_BYTES} bytes")
                return body
        except TimeoutError:
            raise WebLostError(f"no answer within {ANSWER_LIMIT_S:.0f} s") from None
        except httpx2.ProxyError as error:
            raise WebLostError(f"the proxy {urlsplit(proxy).hostname} answers {error}") from None
        except httpx2.InvalidURL, httpx2.LocalProtocolError:  # Their messages may quote a key, so drop them.
            raise WebRefusedError("its address or key has characters that no request can have") from None
        except (OSError, httpx2.TransportError) as error:
            raise WebLostError(str(error) or type(error).__name__) from None


def proxy_for(address: Address) -> str | None:
    """Return the URL of the proxy to use for a service, if any. Raises WebRefusedError unless it is an HTTP proxy."""
    service = urlsplit(address.origin)
    if service.scheme == "http" or is_exempt(Target(service.hostname or "", service.port or HTTPS_PORT)):
        return None
    try:
        proxy = Proxy.from_environment()
    except ProxyError as error:
        raise WebRefusedError(str(error)) from None
    if proxy is None:
        return None
    if not proxy.credentials:
        return f"http://{proxy.at}"
    return f"http://{quote(proxy.credentials, safe=':%')}@{proxy.at}"
