"""The replicated state, the run's rules, and the predicates that commands share."""
