"""Gets the pilot's text from Debian documentation packages, with apt-get and dpkg-deb and without root.

Training text is translated manual pages (de, fr, ja) and LibreOffice's help (ko, vi, id). Held-out text is the
installation guide, which has the same content in all six languages. Its HTML is read, since its plain text is wrapped
in the middle of Korean words. Nothing is installed: packages are unpacked into a scratch folder, which is removed
afterwards.
"""

import gzip
import hashlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from peers.demo.text import groff, markup
from peers.demo.text.store import RawText
from peers.demo.text.tool import run_tool
from swarm.errors import DataError

SOURCE = "debian"
VERSION = "1"

_MANUALS = {"de": "manpages-de", "fr": "manpages-fr", "ja": "manpages-ja"}
_HELP = {"ko": "libreoffice-help-ko", "vi": "libreoffice-help-vi", "id": "libreoffice-help-id"}
_GUIDE = "installation-guide-amd64"
_PACKAGES = (*_MANUALS.values(), *_HELP.values(), _GUIDE)

# From the packages' copyright files.
_LICENCES = {
    **dict.fromkeys(("de", "fr"), "GPL-3.0-or-later"),
    "ja": "as the original manual pages, all DFSG-free",
    **dict.fromkeys(_HELP, "MPL-2.0"),
}
_MIN_CHARS = {"de": 40, "fr": 40, "vi": 40, "id": 40, "ja": 20, "ko": 20}
"""Shorter paragraphs are labels and tags of lists."""

_UPDATE_TIMEOUT_S = 180.0
_DOWNLOAD_TIMEOUT_S = 600.0
_UNPACK_TIMEOUT_S = 120.0
_APT = (
    "apt-get",
    "--quiet",
    *("-o", "Acquire::Retries=2"),
    *("-o", "Acquire::http::Timeout=20"),
    # Called by root, apt would otherwise switch to a user that may not write into our folders.
    *("-o", "APT::Sandbox::User=root"),
)


def fetch(folder: Path, say: Callable[[str], None]) -> RawText:
    """Downloads the packages into an empty folder, and reads their text.

    Raises:
        DataError: apt-get or dpkg-deb is absent or fails, or a package lacks the expected text.
    """
    say(f"Downloading {len(_PACKAGES)} Debian documentation packages (about 37 MB)")
    packages = unpack(_PACKAGES, folder, say)
    share = folder / "unpacked" / "usr" / "share"
    train: dict[str, list[str]] = {}
    held_out: dict[str, list[str]] = {}
    for language in sorted(_LICENCES):
        say(f"Reading {language}")
        if language in _MANUALS:
            pages = _in_mixed_order((share / "man" / language).rglob("*.gz"), share)
            manuals = (gzip.decompress(page.read_bytes()).decode("utf-8", "replace") for page in pages)
            train[language] = [text for manual in manuals for text in groff.paragraphs(manual)]
        else:
            pages = _in_mixed_order((share / "libreoffice" / "help" / language).rglob("*.html"), share)
            train[language] = _html(pages)
        chapters = (share / "doc" / _GUIDE / language).glob("*.html")
        held_out[language] = _html(sorted(chapters, key=_chapter_order))
        for text, package in ((train[language], "manual or help"), (held_out[language], "installation guide")):
            if not text:
                raise DataError(f"the Debian packages hold no {package} text in {language!r}")
    versions = ", ".join(" ".join(package.name.split("_")[:2]).replace("%3a", ":") for package in packages)
    return RawText(
        source=SOURCE,
        version=VERSION,
        train=train,
        held_out=held_out,
        licences=_LICENCES,
        min_chars=_MIN_CHARS,
        may_hold_english=True,
        notes=(
            f"Debian packages: {versions}.",
            "Held-out text: the Debian installation guide (GPL-2) in each language.",
            "Paragraphs that nobody translated are left out, in training and held-out text alike.",
        ),
    )


def unpack(names: Sequence[str], folder: Path, say: Callable[[str], None]) -> list[Path]:
    """Downloads packages into an empty folder, and unpacks them to `unpacked` in it. Raises DataError."""
    packages = _download(names, folder, say)
    for package in packages:
        say(f"Unpacking {package.name.split('_')[0]}")
        run_tool(("dpkg-deb", "-x", str(package), str(folder / "unpacked")), folder=folder, timeout_s=_UNPACK_TIMEOUT_S)
    return packages


def _download(names: Sequence[str], folder: Path, say: Callable[[str], None]) -> list[Path]:
    """Downloads the packages: with the system's package lists if they work, otherwise with lists of our own."""
    try:
        return _apt_download(names, folder / "by-system-lists", ())
    except DataError:
        say("The system's package lists do not serve; fetching lists of our own")
    lists, archives = folder / "lists", folder / "cache" / "archives"
    for place in (lists, archives):
        (place / "partial").mkdir(parents=True)
    options = ("-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={archives.parent}")
    try:
        run_tool((*_APT, *options, "update"), folder=folder, timeout_s=_UPDATE_TIMEOUT_S)
    except DataError as error:
        # One unreachable third-party source fails the whole update. The fetched lists may still be enough.
        say(f"Fetching package lists was not without fault ({error})")
    return _apt_download(names, folder / "by-own-lists", options)


def _apt_download(names: Sequence[str], folder: Path, options: Sequence[str]) -> list[Path]:
    folder.mkdir()
    run_tool((*_APT, *options, "download", *names), folder=folder, timeout_s=_DOWNLOAD_TIMEOUT_S)
    return sorted(folder.glob("*.deb"))


def _in_mixed_order(files: Iterable[Path], root: Path) -> list[Path]:
    """Files in a fixed order that does not follow their names, so that a size limit takes a fair sample."""
    real = (path for path in files if not path.is_symlink())
    return sorted(real, key=lambda path: hashlib.sha256(path.relative_to(root).as_posix().encode()).digest())


def _chapter_order(path: Path) -> tuple[int, str]:
    """Preface, chapters, appendices, then all other pages, such as the table of contents."""
    prefixes = ("pr", "ch", "ap")
    return (prefixes.index(path.name[:2]) if path.name[:2] in prefixes else len(prefixes), path.name)


def _html(pages: Iterable[Path]) -> list[str]:
    return [text for page in pages for text in markup.paragraphs(page.read_text("utf-8", "replace"))]
