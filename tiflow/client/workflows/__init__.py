"""Starts and deploys workflows."""
