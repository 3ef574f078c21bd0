"""The job type `fake`: a test job whose workers keep counts, so that any lost or repeated work becomes visible.

Each worker counts ticks and the changes to one key of a revisioned source (`tiflow.job_types.fake.source`). It saves
the revision and the count together in one checkpoint. So its count must equal the source's count, no matter which
processes fail.
"""

from tiflow.job_types.fake.job import Fake

__all__ = ["Fake"]
