"""Sample data for examples/reranker.py, and that example as a module for its tests."""
