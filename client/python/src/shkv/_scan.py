"""Reads a range page by page."""

from shkv._errors import Refused
from shkv._keyspace import Bounds, Keyspace, Page
from shkv._rows import Row
from shkv._snapshot import SnapshotLease, take_snapshot
from shkv._steps import Call

# The first page is short, because a longer range reads it twice.
FIRST_PAGE_ROWS = 1_000
PAGE_ROWS = 10_000


def check_limit(limit: int | None) -> None:
    if limit is not None and limit < 0:
        raise Refused(f"the limit is {limit}; expected 0 or more", "bad_request")


class Scan:
    """The pages of a range. A range of more than one page is read from a snapshot."""

    def __init__(
        self, keyspace: Keyspace, bounds: Bounds, limit: int | None, *, reverse: bool, keys_only: bool
    ) -> None:
        self._snapshot: SnapshotLease | None = None
        check_limit(limit)
        self._keyspace = keyspace
        # With `check`, a page of large rows also ends at 4 MiB.
        flags = {"reverse": reverse, "keys_only": keys_only, "check": True}
        self._parameters: Bounds = {**bounds, **{name: "true" for name, is_set in flags.items() if is_set}}
        self._page_rows = FIRST_PAGE_ROWS
        self._rows_left = limit
        self._needs_snapshot = keyspace.snapshot is None
        self.is_complete = limit == 0

    def next_page(self) -> Call[list[Row]]:
        self._parameters["limit"] = str(min(self._page_rows, self._rows_left or PAGE_ROWS))
        page = yield from self._keyspace.list_page(self._parameters)
        if self._needs_snapshot and not self._is_last(page):
            self._snapshot = yield from take_snapshot(self._keyspace, None)
            self._keyspace = self._snapshot.keyspace
            page = yield from self._keyspace.list_page(self._parameters)
        self._needs_snapshot = False
        self._page_rows = PAGE_ROWS
        self.is_complete = self._is_last(page)
        self._parameters["cursor"] = page.cursor
        if self._rows_left is not None:
            self._rows_left -= len(page.rows)
        if self.is_complete and self._snapshot:
            yield from self._snapshot.release(self._keyspace.cluster.deadline())
        return page.rows

    def _is_last(self, page: Page) -> bool:
        return page.cursor is None or len(page.rows) == self._rows_left

    def close(self) -> None:
        """Does no I/O, because the garbage collector may call it."""
        if self._snapshot:
            self._snapshot.abandon()

    __del__ = close  # an asynchronous generator is not closed once its event loop is
