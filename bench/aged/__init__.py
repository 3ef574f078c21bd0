"""Measures a cluster with a week of history beside a new cluster. `tests.support.old_cluster` generates the history.

shop.py           one of the two clusters, and the things that the benchmark does with it
measurements.py   takes the same figures from both clusters
report.py         the targets, and the table
"""
