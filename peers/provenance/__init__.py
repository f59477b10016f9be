"""States a model folder's origin: the signed statement (`statement.py`), and the mark of private weights."""
