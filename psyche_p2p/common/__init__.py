"""What every package may use: errors, ids, events, logging, files, clocks and child processes."""
