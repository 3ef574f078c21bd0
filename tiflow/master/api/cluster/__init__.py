"""The handlers for the cluster itself: its masters, the hosts of its processes, and its storage."""
