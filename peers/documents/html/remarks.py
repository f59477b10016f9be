"""The remarks on pages. Each marks a place where the text may differ from what a browser shows."""

from peers.documents.remarks import Remark

_CHECK = "check the text with `data show --text`"
_PRINT = "if you need it, print the page to PDF"

MAYBE_SAME_COLOUR = Remark("passages that only a picture or a missing style sheet may make visible are learnt", _CHECK)
HIDDEN_WHILE_LOADING = Remark("pages that hide all their text, presumably until they have loaded, are learnt", _CHECK)

SAME_COLOUR = Remark("passages in the colour of their background are left out", _CHECK)
COVERED = Remark("passages that lie under a box or a picture are left out", _CHECK)
PROBABLY_HIDDEN = Remark("passages that a style hides in some programs or windows are left out", _CHECK)
COLLAPSED = Remark("passages that appear only after a click are left out", "add `open` to their <details> element")
HIDDEN_TAB = Remark("tabs that appear only after a click are left out", "if you need one, open it and print it to PDF")
STRUCK_OUT = Remark("passages that are struck through are left out")
SHOWN_BY_SCRIPT = Remark("pages that hide most of their text, perhaps until a script runs, lose that text", _PRINT)
EMBEDDED = Remark("text in frames, SVG drawings and web components is left out", _PRINT)
UNKNOWN_SYMBOLS = Remark("characters of symbol fonts that have no equivalent in Unicode are left out")
