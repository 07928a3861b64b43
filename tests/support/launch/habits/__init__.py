"""Habits of ordinary scripts (`scripts.py`), and what each must come to on peers (`table.py`)."""
