"""Recognises errors of released servers, which have no field `reason`. Their messages no longer change."""

REASONS_BY_START = {
    "there is no route": "no_route",
    "there is nothing at /": "no_route",
    "Idempotency-Key needs feature level": "idempotency_unsupported",
    "unknown header shkv-idempotency": "idempotency_unsupported",
}


def reason_in(message: str) -> str | None:
    return next((reason for start, reason in REASONS_BY_START.items() if message.startswith(start)), None)
