"""Credit that can be paid: no points for excluded updates, and payout statements."""
