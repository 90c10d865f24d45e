"""The date by which a process checks certificates and tokens, and dates what it stores.

It is the later of the wall clock and the **floor**, a time that is known to have passed. The floor advances with the
boot clock, which can't be set. So a wall clock that goes back revives nothing that has expired. A step of the wall
clock does not move the floor, so a clock that was ahead leaves no trace once it is corrected.

A reboot leaves a **gap**: the floor lags by the unknown time for which the machine was off. The gap ends when the
registry reports its time, or when the wall clock shows a credible downtime.

Only gateways and witnesses keep a floor (`zonegw.gateway.floor_file`). Other processes go by the wall clock.
"""

from __future__ import annotations

import datetime
import time

DOWNTIME_MAX_S = 30 * 86_400
"""The longest gap that the wall clock alone can end. It is half of the notice before a certificate expires."""
CLOCK_ERROR_MAX_S = 15
"""The error from which a wall clock counts as wrong, as in the alert ClockWrong."""
_BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def since_boot_s() -> float:
    """Return the seconds since the machine has booted, including those in which it was suspended."""
    return time.clock_gettime(_BOOT_CLOCK)


def format_date(time_s: float) -> str:
    """Format seconds since 1970 as a date and time in UTC, for a message."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_s))


class KnownTime:
    """A wall clock with a floor. Times are in seconds since 1970, unless a name says otherwise.

    Floor and registry time are held as the date of the machine's boot, so that they advance by themselves.
    """

    def __init__(self) -> None:
        self.floor_at_boot_s: float | None = None
        self.has_gap = False
        self._registry_at_boot_s: float | None = None

    def keep_floor(self, floor_s: float, *, has_gap: bool) -> None:
        """Keep this process's time from falling below `floor_s`, a time that has passed, whatever the clock shows."""
        self.floor_at_boot_s = floor_s - since_boot_s()
        self.has_gap = has_gap
        self.compare_clocks()

    def drop_floor(self) -> None:
        """Go by the wall clock alone again."""
        self.floor_at_boot_s = None
        self.has_gap = False
        self._registry_at_boot_s = None

    def floor_s(self) -> float | None:
        """Return the time that is known to have passed, or None if this process keeps no floor."""
        return None if self.floor_at_boot_s is None else self.floor_at_boot_s + since_boot_s()

    def now_s(self) -> float:
        """Return the later of the wall clock and the floor."""
        wall_s = time.time()
        floor_s = self.floor_s()
        return wall_s if floor_s is None else max(wall_s, floor_s)

    def now_us(self) -> int:
        return int(self.now_s() * 1e6)

    def now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.now_s(), datetime.UTC)

    def surely_passed_us(self, now_us: int) -> int:
        """Return `now_us`, or the floor if that is earlier. Remove a dated record by this, since it is never ahead."""
        floor_s = self.floor_s()
        return now_us if floor_s is None else min(now_us, int(floor_s * 1e6))

    def lead_s(self) -> float:
        """Return how far `now_s` is ahead of the floor: by a wrong clock, or by a downtime. 0 without a floor."""
        floor_s = self.floor_s() or 0.0
        lead_s = self.now_s() - floor_s
        return lead_s if lead_s < floor_s else 0.0  # until the registry is first reached, the floor is in 1970

    def is_wall_clock_behind(self) -> bool:
        """Return whether the wall clock is wrong, because it shows a time well before the floor."""
        floor_s = self.floor_s()
        return floor_s is not None and floor_s - time.time() > CLOCK_ERROR_MAX_S

    def may_lag(self) -> bool:
        """Return whether `now_s` lags by an unknown downtime: the machine has booted with its clock in the past."""
        return self.has_gap and time.time() < (self.floor_s() or 0)

    def registry_s(self) -> float | None:
        """Return the registry's present time according to its last report, or None if this process has had none."""
        return None if self._registry_at_boot_s is None else self._registry_at_boot_s + since_boot_s()

    def note_passed(self, time_s: float) -> None:
        """Raise the floor to a time that has passed by other evidence than this machine's clock."""
        if self.floor_at_boot_s is not None:
            self.floor_at_boot_s = max(self.floor_at_boot_s, time_s - since_boot_s())

    def note_registry_time(self, time_s: float) -> None:
        """Record the time that the registry has just reported. It ends a gap, and can correct the floor."""
        if self.floor_at_boot_s is None:
            return
        self._registry_at_boot_s = time_s - since_boot_s()
        if self.has_gap:
            self.note_passed(time_s)
            self.has_gap = False
        self.compare_clocks()

    def compare_clocks(self) -> None:
        """Move the floor if the other clocks justify that. Call this periodically.

        Without a gap, the floor moves only as far as the wall clock and the registry both say, in either direction. So
        no single wrong clock moves it.
        """
        floor_s = self.floor_at_boot_s
        if floor_s is None:
            return
        wall_s = time.time() - since_boot_s()
        if self._registry_at_boot_s is not None:
            self.floor_at_boot_s = sorted([floor_s, wall_s, self._registry_at_boot_s])[1]
        elif self.has_gap and floor_s <= wall_s <= floor_s + DOWNTIME_MAX_S:
            self.floor_at_boot_s = wall_s
            self.has_gap = False

    def describe_problem(self) -> str | None:
        """Return a message if the wall clock is known to be wrong, or None."""
        wall_s = time.time()
        shows = f"this machine's clock says {format_date(wall_s)}"
        remedy = "Set the clock, or let NTP do so"
        if self.is_wall_clock_behind():
            later = f"{shows}, but {format_date(self.now_s())} has passed: this gateway goes by the later time"
            tokens = ", and accepts tokens from before its start only if Keystone confirms them" if self.has_gap else ""
            return f"{later}{tokens}. {remedy}"
        registry_s = self.registry_s()
        if registry_s is not None and abs(wall_s - registry_s) > 4 * CLOCK_ERROR_MAX_S:  # a response may be slow
            return f"{shows}, and the registry's says {format_date(registry_s)}. {remedy}"
        return None


known_time = KnownTime()
"""The time of this process. Like the wall clock that it replaces, it is one for all of the process's parts."""
