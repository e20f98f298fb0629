"""The exceptions, sorted by what the caller must do."""


class Error(Exception):
    """The base of all exceptions of shkv."""


class Refused(Error):
    """Not executed, and a retry would be refused again. `code` is for programs; `reason` narrows some codes."""

    def __init__(self, message: str, code: str = "", reason: str | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason


class ConditionFailed(Error):
    """Not executed, because a condition does not hold. `version` is that of the row, or None if it is missing."""

    def __init__(self, message: str, version: int | None = None) -> None:
        super().__init__(message)
        self.version = version


class Unavailable(Error):
    """Not executed before the deadline. The call can be repeated."""


class UnknownOutcome(Error):
    """The write may have been applied, or may still be. Repeat the call with this `idempotency_key` to find out."""

    def __init__(self, message: str, idempotency_key: str | None = None) -> None:
        super().__init__(message)
        self.idempotency_key = idempotency_key


class LockLost(Error):
    """A lock has expired or was removed while it was held, so another client may have held it, too."""
