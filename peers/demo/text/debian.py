"""Gets the demo's text from Debian documentation packages, using apt-get and dpkg-deb without root.

The training text consists of translated manual pages (de, fr, ja) and LibreOffice's help (ko, vi, id). The held-out
text is the installation guide, which has the same content in all six languages. We read the guide's HTML edition,
because its plain text is wrapped in the middle of Korean words.

Nothing is installed. The packages are unpacked into a scratch folder, which the caller removes afterwards.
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

_MANUAL_PACKAGES = {"de": "manpages-de", "fr": "manpages-fr", "ja": "manpages-ja"}
_HELP_PACKAGES = {"ko": "libreoffice-help-ko", "vi": "libreoffice-help-vi", "id": "libreoffice-help-id"}
_GUIDE_PACKAGE = "installation-guide-amd64"
_PACKAGES = (*_MANUAL_PACKAGES.values(), *_HELP_PACKAGES.values(), _GUIDE_PACKAGE)

_LICENCES = {
    "de": "GPL-3.0-or-later",
    "fr": "GPL-3.0-or-later",
    "ja": "as the original manual pages, all DFSG-free",
    "ko": "MPL-2.0",
    "vi": "MPL-2.0",
    "id": "MPL-2.0",
}
"""The licence of each language's training text, taken from the packages' copyright files."""
_MIN_CHARS = {"de": 40, "fr": 40, "vi": 40, "id": 40, "ja": 20, "ko": 20}
"""The minimum length of a paragraph. Shorter ones are labels and list tags."""

_UPDATE_TIMEOUT_S = 180.0
_DOWNLOAD_TIMEOUT_S = 600.0
_UNPACK_TIMEOUT_S = 120.0
_APT_GET = (
    "apt-get",
    "--quiet",
    *("-o", "Acquire::Retries=2"),
    *("-o", "Acquire::http::Timeout=20"),
    # When called by root, apt would otherwise switch to a user that may not write to our folders.
    *("-o", "APT::Sandbox::User=root"),
)


def fetch(folder: Path, log: Callable[[str], None]) -> RawText:
    """Download the packages into the empty `folder`, and return their text.

    Raises:
        DataError: apt-get or dpkg-deb is missing or fails, or a package lacks the expected text.
    """
    log(f"Downloading {len(_PACKAGES)} Debian documentation packages (about 37 MB)")
    package_files = unpack(_PACKAGES, folder, log)
    usr_share = folder / "unpacked" / "usr" / "share"

    train: dict[str, list[str]] = {}
    held_out: dict[str, list[str]] = {}
    for language in sorted(_LICENCES):
        log(f"Reading {language}")
        train[language] = _read_training_text(usr_share, language)
        chapters = (usr_share / "doc" / _GUIDE_PACKAGE / language).glob("*.html")
        held_out[language] = _read_html_pages(sorted(chapters, key=_chapter_order))
        if not train[language]:
            raise DataError(f"the Debian packages hold no manual or help text in {language!r}")
        if not held_out[language]:
            raise DataError(f"the Debian packages hold no installation guide text in {language!r}")

    versions = ", ".join(_describe_package(path) for path in package_files)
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


def unpack(names: Sequence[str], folder: Path, log: Callable[[str], None]) -> list[Path]:
    """Download packages into the empty `folder`, extract them to `folder/unpacked`, and return the .deb files.

    Raises:
        DataError: apt-get or dpkg-deb is missing or fails.
    """
    package_files = _download(names, folder, log)
    for path in package_files:
        log(f"Unpacking {path.name.split('_')[0]}")
        run_tool(("dpkg-deb", "-x", str(path), str(folder / "unpacked")), folder=folder, timeout_s=_UNPACK_TIMEOUT_S)
    return package_files


def _download(names: Sequence[str], folder: Path, log: Callable[[str], None]) -> list[Path]:
    """Download the packages, using the system's package lists if they work and freshly fetched lists otherwise."""
    try:
        return _run_apt_download(names, folder / "by-system-lists", ())
    except DataError:
        log("The system's package lists did not work, so fresh ones are being fetched")

    lists_folder = folder / "lists"
    cache_folder = folder / "cache"
    (lists_folder / "partial").mkdir(parents=True)
    (cache_folder / "archives" / "partial").mkdir(parents=True)
    options = ("-o", f"Dir::State::Lists={lists_folder}", "-o", f"Dir::Cache={cache_folder}")
    try:
        run_tool((*_APT_GET, *options, "update"), folder=folder, timeout_s=_UPDATE_TIMEOUT_S)
    except DataError as error:
        # One unreachable third-party source fails the whole update, but the other lists may still be enough.
        log(f"Some package lists could not be fetched ({error})")
    return _run_apt_download(names, folder / "by-own-lists", options)


def _run_apt_download(names: Sequence[str], folder: Path, options: Sequence[str]) -> list[Path]:
    folder.mkdir()
    run_tool((*_APT_GET, *options, "download", *names), folder=folder, timeout_s=_DOWNLOAD_TIMEOUT_S)
    return sorted(folder.glob("*.deb"))


def _describe_package(path: Path) -> str:
    """Return "NAME VERSION" for a file named NAME_VERSION_ARCH.deb, in which apt writes a colon as %3a."""
    name_and_version = path.name.split("_")[:2]
    return " ".join(name_and_version).replace("%3a", ":")


def _read_training_text(usr_share: Path, language: str) -> list[str]:
    """Return the paragraphs of a language's manual pages or, for the other languages, of LibreOffice's help."""
    if language not in _MANUAL_PACKAGES:
        help_pages = (usr_share / "libreoffice" / "help" / language).rglob("*.html")
        return _read_html_pages(_sort_by_hash(help_pages, usr_share))

    manual_pages = (usr_share / "man" / language).rglob("*.gz")
    paragraphs: list[str] = []
    for page in _sort_by_hash(manual_pages, usr_share):
        source = gzip.decompress(page.read_bytes()).decode("utf-8", "replace")
        paragraphs += groff.paragraphs(source)
    return paragraphs


def _read_html_pages(pages: Iterable[Path]) -> list[str]:
    paragraphs: list[str] = []
    for page in pages:
        paragraphs += markup.paragraphs(page.read_text("utf-8", "replace"))
    return paragraphs


def _sort_by_hash(files: Iterable[Path], root: Path) -> list[Path]:
    """Return the files that are not symlinks in a fixed pseudo-random order, so that a prefix is a fair sample."""

    def hash_path(path: Path) -> bytes:
        return hashlib.sha256(path.relative_to(root).as_posix().encode()).digest()

    return sorted((path for path in files if not path.is_symlink()), key=hash_path)


def _chapter_order(path: Path) -> tuple[int, str]:
    """Return a sort key for the guide: preface, chapters, appendices, and then other pages such as the contents."""
    known_prefixes = ("pr", "ch", "ap")
    prefix = path.name[:2]
    if prefix in known_prefixes:
        return known_prefixes.index(prefix), path.name
    return len(known_prefixes), path.name
