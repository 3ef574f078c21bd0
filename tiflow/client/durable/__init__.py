"""Durable jobs: `tiflow.job`. Every worker process has these modules, so only `submission` may load the client."""
