"""The parts of the client that manage the cluster."""
