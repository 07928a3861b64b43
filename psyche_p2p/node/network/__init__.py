"""A peer's endpoints: joining, invite codes, admission, reachability and its peer directory."""
