"""Sends code, files, packages and large values from this machine to the cluster."""
