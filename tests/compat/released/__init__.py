"""Files that earlier releases stored, and tests that open them and go on from them."""
