"""The job type `replicate`."""
