"""Reads data files: text, JSON, CSV and Parquet, plain or compressed."""
