"""Triggers, which compute when a job's runs are due. Times are Unix timestamps."""

import datetime
import enum
import inspect
import math
import zoneinfo
from collections.abc import Callable
from typing import Any, Final

from replikv import ConfigurationError
from replikv.jobs.state import NEVER
from replikv.recipes.arguments import check_seconds

__all__ = ["Cron", "Every", "Never", "Trigger", "declare_trigger", "parse_trigger"]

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

_PLACEHOLDERS: Final = {"days": 1, "hours": 1, "minutes": 1, "seconds": 1, "line": "@daily", "zone": "UTC"}
"""A valid value for each argument, which stands in for a function while the other arguments are checked."""


class Every:
    """A trigger that fires at a fixed interval. Raises ConfigurationError if the interval is invalid."""

    def __init__(self, days: float, hours: float, minutes: float, seconds: float) -> None:
        parts = {"days": days, "hours": hours, "minutes": minutes, "seconds": seconds}
        for name, number in parts.items():
            check_seconds(name, number, or_zero=True)
        self.period_s = sum(number * unit for number, unit in zip(parts.values(), _UNITS.values(), strict=True))
        if not PERIOD_S_MIN <= self.period_s <= PERIOD_S_MAX:
            raise ConfigurationError(
                "every() needs an interval between 1 millisecond and 100 years, such as every(minutes=5)"
            )
        unit = next((name for name, length in _UNITS.items() if self.period_s % length == 0), "s")
        self.description = f"every {self.period_s / _UNITS[unit]:.10g} {unit}"

    def first(self, now: float, last: float) -> float:
        """Return this trigger's first run time.

        ``last`` is the scheduled time of the job's most recent run under its previous trigger, or 0 if the job has
        never run.
        """
        return max(now, last + self.period_s) if last else now

    def after(self, due: float, now: float) -> float:
        """Return the next run time after a run that was due at ``due`` and starts ``now``.

        If that run is late, the interval is measured from ``now``.
        """
        return (due if now - due <= self.period_s / 10 else now) + self.period_s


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
        # As in Debian's cron, only a job with a fixed time of day runs exactly once on the days when the clocks change.
        self._has_fixed_time = not (fields[0].startswith("*") or fields[1].startswith("*"))

    def first(self, now: float, last: float) -> float:
        """Return this trigger's first run time. See :meth:`Every.first`."""
        return self.after(last, now)

    def after(self, due: float, now: float) -> float:
        """Return the next run time after a run that was due at ``due`` and starts ``now``."""
        moment = max(due, now)
        if not self._has_fixed_time:
            return self._next_match(moment)
        times = self._times(self._line, datetime.datetime.fromtimestamp(moment, self._zone))
        # During the repeated hour at the end of daylight saving time, the first result may be in the past.
        while (found := next(times).timestamp()) <= moment:
            pass
        return found

    def _next_match(self, moment: float) -> float:
        """Return the first instant after ``moment`` at which the local time matches the expression.

        Given a time zone, cronsim assumes that clocks change by whole hours and on the hour, so it gets naive times.
        """
        start, tomorrow = (datetime.datetime.fromtimestamp(moment + days * 86_400, self._zone) for days in (0, 1))
        # If the clocks are about to go back, local times that have already passed will occur again.
        earliest = min(start.replace(tzinfo=None), tomorrow.replace(tzinfo=None) - datetime.timedelta(days=1))
        found = math.inf
        for local in self._times(self._line, earliest):
            first, second = (local.replace(tzinfo=self._zone, fold=fold).timestamp() for fold in (0, 1))
            if first > second:  # the clocks skip this local time (PEP 495)
                continue
            if first > moment:
                return min(found, first)
            if second > moment:
                found = min(found, second)
        return found


class Never:
    """The trigger of a job that has no run times."""

    def __init__(self, description: str) -> None:
        self.description = description

    def first(self, _now: float, _last: float) -> float:
        """Return a time that never comes."""
        return NEVER

    def after(self, _due: float, _now: float) -> float:
        """Return a time that never comes."""
        return NEVER


type Trigger = Every | Cron | Never


def declare_trigger(kind: Callable[..., Trigger], **arguments: Any) -> Trigger | Callable[[], Trigger]:
    """Return a trigger or, if any argument is a function, a function that builds one from the current results.

    Raises ConfigurationError if one of the other arguments is invalid.
    """
    # A lazy proxy for a plain value may be callable too.
    functions = {
        n: value for n, value in arguments.items() if callable(value) and not isinstance(value, str | int | float)
    }
    for name, function in functions.items():
        if inspect.iscoroutinefunction(function):
            raise ConfigurationError(f"{name} cannot be an async function; use one like lambda: settings.{name}")

    def build(results: dict[str, Any]) -> Trigger:
        return kind(**{name: _plain(name, value) for name, value in (arguments | results).items()})

    fixed = build({name: _PLACEHOLDERS[name] for name in functions})

    def evaluate() -> Trigger:
        return build({name: function() for name, function in functions.items()})

    return evaluate if functions else fixed


def _plain(name: str, argument: object) -> object:
    """Return the text or number that an argument stands for, so that its type does not affect the stored schedule."""
    value = argument.value if isinstance(argument, enum.Enum) else argument
    match name, value:
        case "seconds", datetime.timedelta() as interval:
            return interval.total_seconds()
        case "zone", zoneinfo.ZoneInfo(key=str(key)):
            return key
        case "zone", datetime.timezone() if value == datetime.UTC:
            return "UTC"
        case "line", _ if len(_NICKNAMES.get(str(value), str(value)).split()) != 5:
            return argument  # an enum's own ``__str__`` may supply the expression
    return value


def parse_trigger(description: str) -> Every | Cron | None:
    """Return the trigger with this description, or None if there is none."""
    try:
        match description.split():
            case ["every", number, unit] if unit in _UNITS:
                trigger = Every(0, 0, 0, float(number) * _UNITS[unit])
                trigger.description = description  # rounding may change the unit, which would look like a new schedule
                return trigger
            case [*fields, zone] if len(fields) == 5:
                return Cron(" ".join(fields), zone)
    except ConfigurationError, ValueError:
        pass
    return None
