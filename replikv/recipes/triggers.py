"""Triggers, which compute when a job's runs are due. Times are Unix timestamps."""

from __future__ import annotations

import datetime
import zoneinfo
from typing import Final

from replikv import ConfigurationError
from replikv.recipes.arguments import check_seconds

__all__ = ["Cron", "Every"]

PERIOD_S_MIN: Final = 0.001
PERIOD_S_MAX: Final = 36_500 * 86_400

_UNITS: Final = {"d": 86_400, "h": 3_600, "min": 60, "s": 1}

_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


class Every:
    """A trigger that fires at a fixed interval. Raises ConfigurationError if the interval is invalid."""

    def __init__(self, days: float, hours: float, minutes: float, seconds: float) -> None:
        parts = {"days": days, "hours": hours, "minutes": minutes, "seconds": seconds}
        for name, number in parts.items():
            check_seconds(name, number, or_zero=True)
        self._period_s = sum(number * unit for number, unit in zip(parts.values(), _UNITS.values(), strict=True))
        if not PERIOD_S_MIN <= self._period_s <= PERIOD_S_MAX:
            raise ConfigurationError(
                "every() needs an interval between 1 millisecond and 100 years, such as every(minutes=5)"
            )
        unit = next((name for name, length in _UNITS.items() if self._period_s % length == 0), "s")
        self.description = f"every {self._period_s / _UNITS[unit]:.10g} {unit}"

    def first(self, now: float, last: float) -> float:
        """Return this trigger's first run time.

        ``last`` is the scheduled time of the job's most recent run under its previous trigger, or 0 if the job has
        never run.
        """
        return max(now, last + self._period_s) if last else now

    def after(self, due: float, now: float) -> float:
        """Return the next run time after a run that was due at ``due`` and starts ``now``.

        If that run is late, the interval is measured from ``now``.
        """
        return (due if now - due <= self._period_s / 10 else now) + self._period_s


class Cron:
    """A trigger that fires on a cron schedule in a time zone. Raises ConfigurationError if either is invalid."""

    def __init__(self, line: str, zone: str) -> None:
        try:
            import cronsim  # noqa: PLC0415 - the dependency is optional
        except ModuleNotFoundError as exc:
            raise ConfigurationError("cron schedules require the cronsim package: pip install 'replikv[cron]'") from exc
        try:
            self._zone = datetime.UTC if zone == "UTC" else zoneinfo.ZoneInfo(zone)
        except (LookupError, ValueError, TypeError, OSError) as exc:
            raise ConfigurationError(
                f"unknown time zone {zone!r:.100}; use a name like 'Europe/Berlin', and install the tzdata package if"
                " this system has no time zone database"
            ) from exc
        fields = _NICKNAMES.get(str(line), str(line)).split()
        self._line = " ".join(fields)
        self._times = cronsim.CronSim
        try:
            if len(fields) != 5:  # cron libraries disagree on the meaning of a sixth field
                raise cronsim.CronSimError("wrong number of fields")
            next(self._times(self._line, datetime.datetime.now(self._zone)))
        except (cronsim.CronSimError, ValueError, StopIteration) as exc:
            raise ConfigurationError(
                f"{line!r:.100} is not a valid cron expression ({str(exc).lower() or 'it never matches'}); give the"
                " minute, hour, day, month and weekday, as in '0 3 * * *'"
            ) from exc
        self.description = f"{self._line} {zone}"

    def first(self, now: float, last: float) -> float:
        """Return this trigger's first run time. See :meth:`Every.first`."""
        return self.after(last, now)

    def after(self, due: float, now: float) -> float:
        """Return the next run time after a run that was due at ``due`` and starts ``now``."""
        moment = max(due, now)
        times = self._times(self._line, datetime.datetime.fromtimestamp(moment, self._zone))
        # During the repeated hour at the end of daylight saving time, the first result may be in the past.
        while (found := next(times).timestamp()) <= moment:
            pass
        return found
