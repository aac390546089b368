"""When the runs of a job are due. Times are seconds since 1970."""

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
    """Runs at a fixed distance. Raises ConfigurationError."""

    def __init__(self, days: float, hours: float, minutes: float, seconds: float) -> None:
        parts = {"days": days, "hours": hours, "minutes": minutes, "seconds": seconds}
        for name, number in parts.items():
            check_seconds(name, number, or_zero=True)
        self._period_s = sum(number * unit for number, unit in zip(parts.values(), _UNITS.values(), strict=True))
        if not PERIOD_S_MIN <= self._period_s <= PERIOD_S_MAX:
            raise ConfigurationError("every needs a time from a millisecond to 100 years, as in every(minutes=5)")
        unit = next((name for name, length in _UNITS.items() if self._period_s % length == 0), "s")
        self.description = f"every {self._period_s / _UNITS[unit]:.10g} {unit}"

    def first(self, now: float, last: float) -> float:
        """The first run by this timetable. The last run by another one was due at ``last``; 0 if there was none."""
        return max(now, last + self._period_s) if last else now

    def after(self, due: float, now: float) -> float:
        """The run after one that was due then, and begins now. After a late one, the distance counts from now."""
        return (due if now - due <= self._period_s / 10 else now) + self._period_s


class Cron:
    """Runs at the times of a cron line, in a time zone. Raises ConfigurationError."""

    def __init__(self, line: str, zone: str) -> None:
        try:
            import cronsim  # noqa: PLC0415 - the dependency is optional
        except ModuleNotFoundError as exc:
            raise ConfigurationError("a cron line needs the package cronsim: pip install 'replikv[cron]'") from exc
        try:
            self._zone = datetime.UTC if zone == "UTC" else zoneinfo.ZoneInfo(zone)
        except (LookupError, ValueError, TypeError, OSError) as exc:
            raise ConfigurationError(
                f"there is no time zone {zone!r:.100}: write it as in 'Europe/Berlin'; a system without time zones"
                " needs the package tzdata"
            ) from exc
        fields = _NICKNAMES.get(str(line), str(line)).split()
        self._line = " ".join(fields)
        self._times = cronsim.CronSim
        try:
            if len(fields) != 5:  # libraries do not agree on what a sixth one means
                raise cronsim.CronSimError("wrong number of fields")
            next(self._times(self._line, datetime.datetime.now(self._zone)))
        except (cronsim.CronSimError, ValueError, StopIteration) as exc:
            raise ConfigurationError(
                f"{line!r:.100} is no cron line ({str(exc).lower() or 'it never comes'}): write minute, hour, day,"
                " month and weekday, as in '0 3 * * *'"
            ) from exc
        self.description = f"{self._line} {zone}"

    def first(self, now: float, last: float) -> float:
        """As :meth:`Every.first`."""
        return self.after(last, now)

    def after(self, due: float, now: float) -> float:
        """The run after one that was due then, and begins now."""
        moment = max(due, now)
        times = self._times(self._line, datetime.datetime.fromtimestamp(moment, self._zone))
        # In the hour that comes twice, the first result may be in its first pass, and so in the past.
        while (found := next(times).timestamp()) <= moment:
            pass
        return found
