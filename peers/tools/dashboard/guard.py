"""Lets only this machine's own pages talk to the dashboard. Other requests are refused with a sentence.

Any web site that the user has open can try to reach a page on loopback, in two ways. With DNS rebinding, a name of the
attacker resolves to 127.0.0.1: so `Host` must be an address served here. A plain request comes from another site: so
`Origin` and `Sec-Fetch-Site` are checked. There are no cookies, nothing can be written, and the page may load only its
own files.
"""

from collections.abc import Mapping

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_OWN_SITES = ("", "same-origin", "none")
"""Allowed values of `Sec-Fetch-Site`: none (no browser, or an old one), this page, or an address the user typed."""


def hosts_of(port: int) -> frozenset[str]:
    """The values of `Host` that mean this server."""
    names = ("127.0.0.1", "localhost", "[::1]")
    plain = names if port == 80 else ()  # browsers leave the standard port out
    return frozenset((*(f"{name}:{port}" for name in names), *plain))


def refusal(headers: Mapping[str, str], hosts: frozenset[str]) -> str | None:
    """The reason for refusing a request, in a sentence; None if it may be answered. Header names are in lower case."""
    host = headers.get("host", "").lower()
    if host not in hosts:
        return f"This dashboard answers as {_listed(hosts)} only, and this request is for {_quoted(host)}."
    origin = headers.get("origin")
    if origin is not None and origin.lower() not in {f"http://{each}" for each in hosts}:
        return f"This dashboard answers its own page only, and this request comes from {_quoted(origin)}."
    site = headers.get("sec-fetch-site", "")
    if site not in _OWN_SITES:
        return f"This dashboard answers its own page only, and this request is {_quoted(site)}."
    return None


def _listed(hosts: frozenset[str]) -> str:
    return ", ".join(sorted(hosts))


def _quoted(text: str) -> str:
    """Text from a request, short and printable."""
    return repr("".join(char if char.isprintable() and char not in "<>&" else "?" for char in text[:80]))
