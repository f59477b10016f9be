"""Guards on real updates of peers with different languages: `python -m tests.lab.languages`."""
