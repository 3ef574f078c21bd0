"""The readiness and the metrics of a master; see docs/monitoring.md."""
