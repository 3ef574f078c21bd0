"""Measures the workflows in `app` with the trials and the report of `bench.production`."""
