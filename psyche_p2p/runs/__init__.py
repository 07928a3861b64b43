"""The Python API for creating, resuming, auditing and evaluating runs. The CLI builds on it.

- `create`: `create_run`, `create_run_from_data`
- `resume`: `find_predecessor`, `continue_run`
- `audit`: `audit_run`
- `infer`: `find_checkpoint`, `load_checkpoint`, `evaluate`, `generate`, `chat`
- `benchmarks`: `Harness`

Import from these modules. The package re-exports nothing, so importing it does not load torch.
"""
