"""The leader's part of the stores of blobs; see `tiflow.store`."""
