"""What a model folder says about its origin: the signed statement (`statement.py`), and the mark of private weights."""
