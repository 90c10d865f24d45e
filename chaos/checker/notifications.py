"""Checks the notifications that Alertmanager sent during an incident, against what the clients experienced.

Times are seconds since the beginning of the incident.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

CRITICAL = "critical"
WARNING = "warning"
# The time in which refused clients must cause a notification, with the shipped timers.
CRITICAL_DELAY_MAX_S = 300.0
# Requests may fail for this long after a fault, while a leader is elected and the balancer reacts.
FAILOVER_S = 8.0
# A client counts as refused if this many of its later attempts fail. Fewer can time out on a busy machine.
FAILURES_MIN = 3


@dataclass(frozen=True)
class Expectation:
    """The notification that an incident must cause: its alert (None for no notification), and the zone that it names.

    If the incident `is_ambiguous`, Prometheus can't tell it from one that refuses clients, so it must be critical.
    """

    alert: str | None
    zone: str | None = None
    is_ambiguous: bool = False


@dataclass(frozen=True)
class Attempt:
    """One attempt of a client. `failure` describes why it was not served; None if it was."""

    client: str
    at_s: float
    failure: str | None


@dataclass(frozen=True)
class Notification:
    """One message of Alertmanager about a group of alerts.

    `firing` and `resolved` identify its alerts by their labels, and `zones` are those that the firing ones name.
    `shipped_s` is when it would have arrived with the shipped timers; None if no alert fires.
    """

    at_s: float
    alert: str
    severity: str
    receiver: str
    firing: Sequence[str]
    resolved: Sequence[str] = ()
    zones: Sequence[str] = ()
    shipped_s: float | None = None


@dataclass(frozen=True)
class Observation:
    """What happened during one incident. Its fault was complete at `injected_s`, and the repair began at `repair_s`.

    `fired` names all alerts that fired in Prometheus, including inhibited ones. `left` names those that were still
    pending or firing when the run stopped waiting for the recovery.
    """

    incident: str
    expected: Expectation
    clients: Sequence[str]
    injected_s: float
    repair_s: float
    attempts: Sequence[Attempt]
    notifications: Sequence[Notification]
    fired: Sequence[str] = ()
    left: Sequence[str] = ()

    @property
    def attempts_during_fault(self) -> list[Attempt]:
        """The attempts that began after the time for a failover, and before the repair."""
        return [attempt for attempt in self.attempts if self.injected_s + FAILOVER_S <= attempt.at_s < self.repair_s]

    @property
    def refused(self) -> dict[str, str]:
        """The most frequent failure of each client that was refused during the fault."""
        failures: dict[str, Counter[str]] = {client: Counter() for client in self.clients}
        for attempt in self.attempts_during_fault:
            if attempt.failure is not None:
                failures[attempt.client][attempt.failure] += 1
        return {
            client: counts.most_common(1)[0][0] for client, counts in failures.items() if counts.total() >= FAILURES_MIN
        }

    @property
    def announcement(self) -> Notification | None:
        """The first notification in which the expected alert fires during the fault."""
        for notification in self.notifications:
            if notification.alert == self.expected.alert and notification.firing and notification.at_s < self.repair_s:
                return notification
        return None


def find_violations(observed: Observation) -> list[str]:
    """Return a sentence for each way in which the notifications of an incident were wrong."""
    violations = [*_check_clients(observed), *_check_announcement(observed), *_check_other_notifications(observed)]
    if observed.left:
        violations.append(f"these alerts did not end after the repair: {', '.join(observed.left)}")
    return violations


def _check_clients(observed: Observation) -> list[str]:
    attempts = Counter(attempt.client for attempt in observed.attempts_during_fault)
    idle = [client for client in observed.clients if attempts[client] < FAILURES_MIN]
    return [f"{client} made too few attempts to show whether it was served" for client in idle]


def _check_announcement(observed: Observation) -> list[str]:
    """Check that the expected notification came, with the right zone and severity, and in time."""
    expected = observed.expected
    refused = ", ".join(observed.refused)
    if expected.alert is None:
        return [f"clients were refused ({refused}), although the incident should be harmless"] if refused else []
    notification = observed.announcement
    if notification is None:
        return [f"{expected.alert} was not notified while the fault lasted"]
    violations = []
    if expected.zone is not None and list(notification.zones) != [expected.zone]:
        violations.append(f"{expected.alert} names the zones {list(notification.zones)}, not only {expected.zone}")
    severity = CRITICAL if refused or expected.is_ambiguous else WARNING
    if notification.severity != severity:
        clients = f"clients were refused ({refused})" if refused else "no client was refused"
        violations.append(f"{expected.alert} is {notification.severity} instead of {severity}; {clients}")
    if not notification.receiver.endswith(notification.severity):
        violations.append(f"{expected.alert} is {notification.severity}, but went to {notification.receiver}")
    if refused and (notification.shipped_s is None or notification.shipped_s > CRITICAL_DELAY_MAX_S):
        violations.append(f"clients were refused, but {expected.alert} needs over {CRITICAL_DELAY_MAX_S:.0f} s")
    return violations


def _check_other_notifications(observed: Observation) -> list[str]:
    """Check that all further notifications only resolve the announced alerts, and only after the repair."""
    announcement = observed.announcement
    announced = set(announcement.firing) if announcement else set()
    violations = []
    for notification in observed.notifications:
        if notification is announcement:
            continue
        is_repaired = notification.at_s >= observed.repair_s
        if notification.resolved and not is_repaired:
            violations.append(f"{notification.alert} was announced as resolved while the fault lasted")
        elif not notification.resolved or not announced.issuperset(notification.firing):
            phase = "during the recovery" if is_repaired else "while the fault lasted"
            violations.append(f"an unexpected notification came {phase}: {notification.alert}")
    return violations
