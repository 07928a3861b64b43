"""`tools/compare`: training rules in a researcher's own file. No real peer ever loads one."""

from lab.compare.rule import Rule, Work

__all__ = ["Rule", "Work"]
