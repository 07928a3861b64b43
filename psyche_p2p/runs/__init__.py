"""Creating, continuing, auditing and evaluating runs: all that needs no running peer."""
