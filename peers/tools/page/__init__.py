"""A run's public page: loss, progress, countries and credit, from the commit records. Read `page.py` first."""
