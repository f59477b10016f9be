"""The dashboard in a real browser, and the terminal view: `make screens`."""
