"""Benchmarks. `make bench` lists them, and `make bench NAME=failover ARGS=--help` runs one.

Each benchmark is a module or package that runs with `python -m bench.NAME`, and is listed in `__main__`. Run them on
an idle machine; docs/reference/benchmarks.md has the results.

Benchmarks use the helpers of the tests. Nothing in tests/ may use bench/, so the tests of the benchmarks are here.
"""

MISSED_GOAL = 3  #: the exit code of a benchmark that has worked, but whose figures miss a goal
