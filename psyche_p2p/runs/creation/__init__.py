"""Creating a run: its request, data and defaults, and the plan that `run create` prints."""
