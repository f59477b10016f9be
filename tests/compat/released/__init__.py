"""Files that earlier releases stored, and tests that open them and resume from them."""
