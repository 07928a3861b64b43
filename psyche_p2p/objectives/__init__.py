"""Training objectives. Each is a pure function of weights and batch, so audits need no rule for it.

To add one, write a module here with a function `make(config)`, and add its name to
`ObjectiveConfig.name`. That list is the allowlist: a run never names code. An objective with a new
kind of data also needs `Preparation.objective` (docs/internals/extending.md).
"""
