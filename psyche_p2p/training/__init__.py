"""A peer's trainer process: gradients, optimizer and audits. It does no peer networking."""
