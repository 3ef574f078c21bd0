"""How fast a new leader learns about the blobs that were stored before its term.

The holders list their blobs and the archive lists its references, both in pages. With many blobs, that takes many
seconds of CPU time. The leader spreads this work out, and puts most of it off while the cluster recovers from the
change of leader. It may delete nothing during that time anyway, and it asks the holders about the blobs that
readers need.
"""

from tiflow.daemon.pacing import starvation
from tiflow.master.blobs.catalog import Catalog

RECOVERY_S = 30.0
EARLY_BLOBS = 2_000  #: up to this many blobs are listed even while the cluster recovers
PAGE_S = 0.1  #: the time between two pages of listings, of all holders together
STARVED_PAGE_S = 1.0  #: replaces PAGE_S while the leader gets too little CPU time
ARCHIVE_PAGES = 5  #: for each sweep
QUESTIONS_PER_SWEEP = 500  #: about blobs that seem to lack copies, to all holders that are listing together


class ListingPace:
    def __init__(self, catalog: Catalog, recovered_s: float) -> None:
        self._catalog = catalog
        self._recovered_s = recovered_s
        self._next_page_s = 0.0

    def is_deferring(self, now_s: float) -> bool:
        return now_s < self._recovered_s and len(self._catalog.entries) >= EARLY_BLOBS

    def archive_pages(self, now_s: float) -> int:
        """Return how many pages of the archive a sweep may read."""
        if now_s < self._recovered_s:
            return int(not self.is_deferring(now_s))
        return 1 if starvation else ARCHIVE_PAGES

    def take_page(self, now_s: float) -> bool:
        """Return whether a holder may now send the next page of the list of its blobs."""
        if now_s < self._next_page_s or self.is_deferring(now_s):
            return False
        self._next_page_s = now_s + (STARVED_PAGE_S if starvation else PAGE_S)
        return True
