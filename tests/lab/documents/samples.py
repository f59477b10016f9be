"""Writes the seeded set of documents into a folder, and reuses it while the seed and the writing code stay the same.

Each language has one text. It is written in every format twice: *clean*, and *planted* with hidden secrets.
"""

import email
import hashlib
import random
import shutil
import subprocess
import tempfile
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pypdfium2

from tests.lab.documents import chromium, libreoffice, mail
from tests.lab.documents.content import Document, draw_document
from tests.lab.documents.languages import LANGUAGES
from tests.lab.documents.planting import Secrets, find_secrets
from tests.lab.screens.chromium import MISSING, find

USUAL_SECTIONS = 15
"""The length of a usual document in the measurement of costs, which is about ten pages."""
_SECTIONS = 5
_WRITING_MODULES = ("chromium", "content", "languages", "libreoffice", "mail", "planting", "samples")
_FORMATS = {"pdf": "PDF", "docx": "DOCX", "html": "HTML", "eml": "mail", "mbox": "mail"}


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """A file with known text."""

    name: str
    clean_name: str
    """The file that shows the same text and has no secrets. A clean file has its own name here."""
    format: str
    writer: str
    language: str
    has_spaces: bool
    text: str
    secrets: dict[str, str]
    """The secrets that are really in the file, by the way in which they are hidden. Writers drop some others."""


class SampleSet(msgspec.Struct, frozen=True, kw_only=True):
    digest: str
    """Identifies the seed and the code that wrote the set."""
    programs: list[str]
    samples: list[Sample]


@dataclass(frozen=True)
class _Variant:
    """A document, either clean or with secrets."""

    document: Document
    seed: int
    is_planted: bool

    def name(self, writer: str, ending: str) -> str:
        state = "planted" if self.is_planted else "clean"
        return f"{self.document.language.name.lower()}-{writer}-{state}.{ending}"

    def new_secrets(self, writer: str) -> Secrets | None:
        return Secrets(f"{self.seed} {self.document.language.code} {writer}") if self.is_planted else None

    def describe(self, path: Path, writer: str, secrets: Secrets | None, text: str = "") -> Sample:
        """Describe a file that has been written. `text` is needed only if it differs from the document's."""
        language = self.document.language
        file_format = _FORMATS[path.suffix[1:]]
        text = text or self.document.visible_text()
        if file_format == "mail":
            text = f"{self.document.subject}\n{text}"
        planted = {} if secrets is None else secrets.by_way
        stored_ways = find_secrets(_stored_text(path), planted) if planted else []
        return Sample(
            name=path.name,
            clean_name=path.name.replace("-planted.", "-clean."),
            format=file_format,
            writer=writer,
            language=language.name,
            has_spaces=language.has_spaces,
            text=text,
            secrets={way: planted[way] for way in stored_ways},
        )


def load_or_write(folder: Path, seed: int) -> SampleSet:
    """Return the set in a folder, after writing it if necessary. The files for costs go into its folder `sizes`."""
    code = b"".join(Path(__file__).with_name(f"{module}.py").read_bytes() for module in _WRITING_MODULES)
    digest = f"{seed}-{hashlib.sha256(code).hexdigest()}"
    index = folder / "samples.json"
    if index.exists():
        stored = msgspec.json.decode(index.read_bytes(), type=SampleSet)
        if stored.digest == digest:
            return stored

    browser = find()
    if browser is None:
        raise SystemExit(MISSING)
    if shutil.which("soffice") is None:
        raise SystemExit("LibreOffice is missing; on Debian: apt-get install libreoffice-writer")
    _require_fonts()
    for name in ("files", "expected", "sizes"):
        (folder / name).mkdir(parents=True, exist_ok=True)

    variants = list(_variants(seed))
    with tempfile.TemporaryDirectory() as scratch:
        samples = [
            *_write_with_libreoffice(variants, folder / "files", Path(scratch)),
            *_write_with_chromium(variants, folder / "files", Path(scratch), browser),
            *_write_mailboxes(variants, folder / "files"),
        ]
        _write_sizes(seed, folder / "sizes", Path(scratch))
    for sample in samples:
        (folder / "expected" / f"{sample.name}.txt").write_text(sample.text, encoding="utf-8")

    sample_set = SampleSet(digest=digest, programs=[_version("soffice"), _version(browser)], samples=samples)
    index.write_bytes(msgspec.json.format(msgspec.json.encode(sample_set)))
    return sample_set


def _require_fonts() -> None:
    installed = subprocess.run(["fc-list", ":", "family"], capture_output=True, text=True, check=True).stdout
    if any(language.font not in installed for language in LANGUAGES):
        raise SystemExit("Noto fonts are missing; on Debian: apt-get install fonts-noto-core fonts-noto-cjk")


def _version(program: str) -> str:
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    return " ".join(output.split()[:2])


def _variants(seed: int) -> Iterator[_Variant]:
    for index, language in enumerate(LANGUAGES):
        generator = random.Random(f"{seed} {language.code}")
        # Every third language has two columns, and the seed decides which.
        columns = 2 if (index + seed) % 3 == 0 else 1
        document = draw_document(language, generator, sections=_SECTIONS, columns=columns)
        yield _Variant(document, seed, is_planted=False)
        yield _Variant(document, seed, is_planted=True)


def _write_with_libreoffice(variants: list[_Variant], folder: Path, scratch: Path) -> Iterator[Sample]:
    for ending in libreoffice.FILTERS:
        all_secrets = [variant.new_secrets("libreoffice") for variant in variants]
        sources = [scratch / variant.name("libreoffice", "fodt") for variant in variants]
        for variant, secrets, source in zip(variants, all_secrets, sources, strict=True):
            source.write_text(libreoffice.flat_odt(variant.document, ending, secrets), encoding="utf-8")
        libreoffice.convert(sources, ending, folder, scratch / "profile")

        for variant, secrets in zip(variants, all_secrets, strict=True):
            path = folder / variant.name("libreoffice", ending)
            yield variant.describe(path, "LibreOffice", secrets)
            if ending == "html":
                mail_path = path.with_suffix(".eml")
                mail_path.write_bytes(mail.html_mail(variant.document, path.read_text(encoding="utf-8"), secrets))
                yield variant.describe(mail_path, "LibreOffice's HTML in Python's email", secrets)


def _write_with_chromium(variants: list[_Variant], folder: Path, scratch: Path, browser: str) -> Iterator[Sample]:
    with chromium.Writer(browser) as writer:
        for variant in variants:
            secrets = variant.new_secrets("chromium")
            source = scratch / variant.name("chromium", "html")
            source.write_text(chromium.web_page(variant.document, secrets), encoding="utf-8")
            for ending, content in writer.save_as(source, variant.document.subject).items():
                path = folder / variant.name("chromium", ending)
                path.write_bytes(content)
                yield variant.describe(path, "Chromium", secrets)


def _write_mailboxes(variants: list[_Variant], folder: Path) -> Iterator[Sample]:
    for variant in variants:
        secrets = variant.new_secrets("python")
        path = folder / variant.name("python", "mbox")
        path.write_bytes(mail.mailbox(variant.document, secrets))
        yield variant.describe(path, "plain text in Python's email", secrets, mail.plain_text(variant.document))


def _write_sizes(seed: int, folder: Path, scratch: Path) -> None:
    """Write an English document of the usual size and one of ten times that size, in each format."""
    documents = {
        size: draw_document(LANGUAGES[0], random.Random(seed), sections=sections, columns=1)
        for size, sections in (("usual", USUAL_SECTIONS), ("tenfold", 10 * USUAL_SECTIONS))
    }
    sources = [scratch / f"{size}.fodt" for size in documents]
    for ending in libreoffice.FILTERS:
        for source, document in zip(sources, documents.values(), strict=True):
            source.write_text(libreoffice.flat_odt(document, ending, None), encoding="utf-8")
        libreoffice.convert(sources, ending, folder, scratch / "profile")
    for size, document in documents.items():
        html = (folder / f"{size}.html").read_text(encoding="utf-8")
        (folder / f"{size}.eml").write_bytes(mail.html_mail(document, html, None))


def _stored_text(path: Path) -> str:
    """Return all text that a file holds, visible or not."""
    match path.suffix:
        case ".pdf":
            with pypdfium2.PdfDocument(path) as pdf:
                pages = [page.get_textpage().get_text_range() for page in pdf]
                return "".join([*pages, *pdf.get_metadata_dict().values()])
        case ".docx":
            with zipfile.ZipFile(path) as archive:
                data = b"".join(archive.read(name) for name in archive.namelist())
        case ".html":
            data = path.read_bytes()
        case _:
            data = path.read_bytes()
            for message in data.split(mail.SEPARATOR):
                parts = email.message_from_bytes(message).walk()
                data += b"".join(part.get_payload(decode=True) or b"" for part in parts)
    return data.decode("ascii", "ignore")
