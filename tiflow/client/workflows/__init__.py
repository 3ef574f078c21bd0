"""Starts and deploys workflows. `determinism` warns about a workflow that reads the clock or uses random numbers."""
