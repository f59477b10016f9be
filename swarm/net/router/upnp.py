"""Asks a router for a port mapping by UPnP's Internet Gateway Device protocol.

An SSDP datagram finds the router's XML description, which lists its services, and a SOAP call to one of them adds the
mapping. Any machine in the network can answer SSDP, so requests go only to the router's own address and never follow a
redirect.
"""

import re
from contextlib import suppress
from ipaddress import IPv4Address
from urllib.parse import urljoin
from xml.etree import ElementTree

from swarm.net.router.gateway import Gateway, PortMapping, RouterError, exchange, own_host

MAX_ANSWER_BYTES = 256 * 1024
_SEARCH = (
    b'M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\nMAN: "ssdp:discover"\r\nMX: 1\r\n'
    b"ST: urn:schemas-upnp-org:device:InternetGatewayDevice:1\r\n\r\n"
)
_SERVICE = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:[12]")
_MAX_SERVICES = 4
_ENVELOPE = (
    '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
    's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>{}</s:Body></s:Envelope>'
)
_NO_LEASES = "only mappings without a lease"
_REFUSALS = {"606": "not allowed for this machine", "718": "the port leads to another machine", "725": _NO_LEASES}


class Upnp:
    """A UPnP client that forwards one TCP port."""

    name = "UPnP"

    def __init__(self, router: Gateway, port: int) -> None:
        self._router = router
        self._port = port
        self._service = ""
        self._control_url = ""

    async def add(self, outer_port: int, lease_s: int) -> PortMapping:
        """Add or renew the mapping, without a lease if the router supports none. Raises RouterError or OSError."""
        host = await self._find_service()
        fields = {
            **_mapping_key(outer_port),
            "NewInternalPort": self._port,
            "NewInternalClient": own_host(self._router),
            "NewEnabled": 1,
            "NewPortMappingDescription": "tapestry",
        }
        try:
            await self._call("AddPortMapping", {**fields, "NewLeaseDuration": lease_s})
        except RouterError as error:
            if str(error) != _NO_LEASES:
                raise
            await self._call("AddPortMapping", {**fields, "NewLeaseDuration": 0})
        return PortMapping(host, outer_port, lease_s)

    async def remove(self, outer_port: int) -> None:
        """Remove the mapping. Raises RouterError."""
        await self._call("DeletePortMapping", _mapping_key(outer_port))

    async def _find_service(self) -> str:
        """Select the connection service that is online, and return its public address. Routers list unused ones too."""
        router = self._router
        # Search in both ways, because a local firewall drops answers to multicast, and old routers ignore unicast.
        answer = await exchange(router, _SEARCH, [router.ssdp, (router.host, router.ssdp[1])])
        location = re.search(r"(?im)^location:[ \t]*(\S+)", answer.decode(errors="replace"))
        if location is None:
            raise RouterError("a malformed answer")

        description = await self._request(location[1])
        base_url = _text(description, "URLBase") or location[1]
        all_services = description.iterfind(".//{*}service")
        services = [service for service in all_services if _SERVICE.fullmatch(_text(service, "serviceType"))]
        for service in services[:_MAX_SERVICES]:
            with suppress(RouterError, ValueError):
                self._service = _text(service, "serviceType")
                self._control_url = urljoin(base_url, _text(service, "controlURL"))
                response = await self._call("GetExternalIPAddress", {})
                host = IPv4Address(_text(response, "NewExternalIPAddress"))
                if not host.is_unspecified:
                    return str(host)
        raise RouterError("the router names no connection to the internet")

    async def _call(self, action: str, fields: dict[str, object]) -> ElementTree.Element:
        """Make a SOAP call to the selected service, and return its response."""
        arguments = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
        body = _ENVELOPE.format(f'<u:{action} xmlns:u="{self._service}">{arguments}</u:{action}>')
        headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{self._service}#{action}"'}
        return await self._request(self._control_url, body, headers)

    async def _request(self, url: str, body: str = "", headers: dict[str, str] | None = None) -> ElementTree.Element:
        """Fetch an XML document from the router, by POST if there is a body. Raises RouterError."""
        import httpx2  # Imported late, because it loads slowly and most nodes never need it.

        data = b""
        try:
            target = httpx2.URL(url)
            is_router = target.scheme == "http" and target.host == self._router.host
            if not is_router or not 0 < (target.port or 80) < 2**16:
                raise RouterError("an address that is not the router's")

            async with (
                httpx2.AsyncClient(trust_env=False, headers={"Accept-Encoding": "identity"}) as client,
                client.stream("POST" if body else "GET", target, content=body, headers=headers) as answer,
            ):
                async for piece in answer.aiter_raw():
                    data += piece
                    if len(data) > MAX_ANSWER_BYTES:
                        raise RouterError("too long an answer")

            text = data.decode(errors="replace")
            if "<!ENTITY" in text:  # XML entities can expand without bound.
                raise RouterError("a malformed answer")
            document = ElementTree.fromstring(text)
        except httpx2.HTTPError, httpx2.InvalidURL, ElementTree.ParseError, ValueError:
            raise RouterError("a missing or malformed answer") from None

        if not answer.is_success:
            code = _text(document, "errorCode")[:3]
            if not code.isdigit():
                raise RouterError(f"error {answer.status_code}")
            raise RouterError(_REFUSALS.get(code, f"error {code}"))
        return document


def _mapping_key(outer_port: int) -> dict[str, object]:
    """Return the SOAP fields that identify a mapping."""
    return {"NewRemoteHost": "", "NewExternalPort": outer_port, "NewProtocol": "TCP"}


def _text(element: ElementTree.Element, name: str) -> str:
    """Return the text of the first descendant with this name, in any XML namespace."""
    return element.findtext(f".//{{*}}{name}", "").strip()
