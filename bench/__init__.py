"""Benchmarks. `make bench` lists them, and `make bench NAME=failover ARGS=--help` runs one.

Each benchmark is a module or package that runs with `python -m bench.NAME`. Most of them start clusters with the
harness in tests/support. Run them on an idle machine; docs/reference/benchmarks.md has the results.
"""
