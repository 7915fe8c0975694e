"""Show failed deliveries of telemetry as conditions of the agent. They are warnings, because no request is affected."""

from rostra.runtime.observability import conditions

_ACCESS_LOG_REMEDY = "Correct AccessLogs in the configuration entry, or make its destination writable."
_COLLECTOR_REMEDY = "Restore the collector, or correct its URL."


def report(signal: str, reason: str) -> None:
    remedy = _ACCESS_LOG_REMEDY if signal == "access" else _COLLECTOR_REMEDY
    conditions.record(_part(signal), f"cannot be delivered: {reason}", remedy, for_s=conditions.EVENT_S)


def clear(signal: str) -> None:
    conditions.clear(_part(signal))


def failure(signal: str) -> conditions.Condition | None:
    return next((one for one in conditions.current() if one.part == _part(signal)), None)


def _part(signal: str) -> str:
    return f"telemetry ({signal})"
