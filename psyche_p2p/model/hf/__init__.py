"""Models that transformers implements: building them safely, and finding out what they do."""
