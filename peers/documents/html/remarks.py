"""The remarks on pages. Each marks a place where the text may differ from what a browser shows."""

from peers.documents.remarks import Remark

_CHECK = "check the text with `data show --text`"
_PRINT = "if you need it, print the page to PDF"

SHEET_NOT_READ = Remark("linked style sheets are not read, so text that they hide is learnt", _CHECK)
SCRIPT_NOT_RUN = Remark("scripts do not run, so text that they hide is learnt", _CHECK)
RULE_NOT_APPLIED = Remark("style rules that may hide text are not understood, so that text is learnt", _CHECK)
MAYBE_COVERED = Remark("boxes may cover text, which is learnt all the same", _CHECK)
MAYBE_CROPPED = Remark("boxes may be too small to show all their text, which is learnt all the same", _CHECK)
MAYBE_OBSCURED = Remark("filters, masks or thick lines may hide text, which is learnt all the same", _CHECK)
MAYBE_OVERLAPPED = Remark("passages that may be moved under other content are learnt all the same", _CHECK)
FONT_NOT_DRAWN = Remark("a page's own fonts are not drawn, so any text that they show as bars is learnt", _CHECK)
ON_PICTURE = Remark("passages that are only visible if a picture behind them loads are learnt", _CHECK)

SAME_COLOUR = Remark("passages in the colour of their background are left out", _CHECK)
COVERED = Remark("passages that lie under a box or a picture are left out", _CHECK)
PROBABLY_HIDDEN = Remark("passages that a style hides in some programs or windows are left out", _CHECK)
COLLAPSED = Remark("passages that appear only after a click are left out", "add `open` to their <details> element")
STRUCK_OUT = Remark("passages that are struck through are left out")
SHOWN_BY_SCRIPT = Remark("pages that hide most of their text, perhaps until a script runs, lose that text", _PRINT)
EMBEDDED = Remark("text in frames, SVG drawings and web components is left out", _PRINT)
UNKNOWN_SYMBOLS = Remark("characters of symbol fonts that have no equivalent in Unicode are left out")
