"""Writes every generated page that has changed, and removes those that are no longer generated."""

from tests.paths import ROOT
from tests.reference.pages import FOLDER, generated


def main() -> None:
    pages = generated()
    obsolete_paths = set(FOLDER.rglob("*.md")) - set(pages)
    for path in obsolete_paths:
        path.unlink()

    for path, text in pages.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
            print(f"wrote {path.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
