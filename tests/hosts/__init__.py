"""Imitations of typical GPU hosts such as Docker or WSL2, on which tests see which sandbox a trainer gets."""
