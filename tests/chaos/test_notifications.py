"""The checker of Alertmanager's notifications, and the shortening of timers that it relies on."""

from dataclasses import replace

import pytest

from chaos.alerts.timers import Timers, parse_duration
from chaos.checker.notifications import Attempt, Expectation, Notification, Observation, find_violations

SERVED = [Attempt("tenant", at_s, None) for at_s in range(60)]
REFUSED = [Attempt("tenant", at_s, "upload: 503" if at_s < 40 else None) for at_s in range(60)]
FAILOVER = [Attempt("tenant", at_s, "create: 503" if at_s < 5 else None) for at_s in range(60)]
PAGE = Notification(10, "Cause", "critical", "raftreg-critical", ["a", "b"], zones=["fra"], shipped_s=200)
WARNING = replace(PAGE, severity="warning", receiver="raftreg-warning", shipped_s=900)
RESOLVED = replace(PAGE, at_s=50, firing=[], resolved=["a", "b"], shipped_s=None)
SYMPTOM = replace(WARNING, at_s=20, alert="Symptom", firing=["c"])
OUTAGE = Observation("outage", Expectation("Cause", "fra"), ["tenant"], 1, 40, REFUSED, [PAGE, RESOLVED])
TIMERS = Timers(speedup=20, shipped_interval_s=15)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"attempts": SERVED, "notifications": [WARNING, RESOLVED]},
        {"attempts": FAILOVER, "notifications": [WARNING, RESOLVED]},
        {"attempts": FAILOVER, "notifications": [], "expected": Expectation(None)},
        {"attempts": SERVED, "expected": Expectation("Cause", "fra", is_ambiguous=True)},
        {"notifications": [PAGE, replace(PAGE, at_s=45, firing=["a"], resolved=["b"]), RESOLVED]},
    ],
)
def test_one_notification_of_the_cause_with_the_severity_that_clients_felt_is_accepted(changes):
    assert find_violations(replace(OUTAGE, **changes)) == []


@pytest.mark.parametrize(
    ("changes", "violation"),
    [
        ({"notifications": []}, "Cause was not notified"),
        ({"notifications": [SYMPTOM]}, "Cause was not notified"),
        ({"notifications": [replace(PAGE, at_s=41)]}, "Cause was not notified"),
        ({"notifications": [replace(WARNING, shipped_s=200)]}, "is warning instead of critical"),
        ({"attempts": SERVED}, "is critical instead of warning"),
        ({"notifications": [replace(PAGE, shipped_s=301)]}, "needs over 300 s"),
        ({"notifications": [replace(PAGE, shipped_s=None)]}, "needs over 300 s"),
        ({"notifications": [replace(PAGE, zones=["ams", "fra"])]}, "not only fra"),
        ({"notifications": [replace(PAGE, receiver="raftreg-warning")]}, "went to raftreg-warning"),
        ({"notifications": [PAGE, SYMPTOM]}, "came while the fault lasted: Symptom"),
        ({"notifications": [PAGE, replace(PAGE, at_s=20)]}, "came while the fault lasted: Cause"),
        ({"notifications": [PAGE, replace(SYMPTOM, at_s=45)]}, "came during the recovery: Symptom"),
        ({"notifications": [PAGE, RESOLVED, replace(PAGE, at_s=55)]}, "came during the recovery: Cause"),
        ({"notifications": [PAGE, replace(RESOLVED, firing=["c"])]}, "came during the recovery: Cause"),
        ({"notifications": [PAGE, replace(RESOLVED, at_s=30)]}, "resolved while the fault lasted"),
        ({"notifications": [PAGE, replace(PAGE, at_s=30, firing=["a"], resolved=["b"])]}, "resolved while"),
        ({"attempts": SERVED, "notifications": [SYMPTOM], "expected": Expectation(None)}, "unexpected notification"),
        ({"notifications": [], "expected": Expectation(None)}, "should be harmless"),
        ({"attempts": [], "notifications": [WARNING]}, "too few attempts"),
        ({"left": ["Cause"]}, "did not end after the repair: Cause"),
    ],
)
def test_each_wrong_missing_late_or_further_notification_is_rejected(changes, violation):
    assert violation in "; ".join(find_violations(replace(OUTAGE, **changes)))


def test_every_timer_of_a_rule_is_shortened_and_its_thresholds_stay():
    expression = 'rate(a{b=~"v[12]"}[5m]) > 300 unless f(c[2m:1m] offset 4m) or rate(d[20s])'
    assert TIMERS.shorten_rule({"expr": expression, "for": "1m30s", "keep_firing_for": "5m"}) == {
        "expr": 'rate(a{b=~"v[12]"}[15000ms]) > 300 unless f(c[6000ms:3000ms] offset 12000ms) or rate(d[3000ms])',
        "for": "4500ms",
        "keep_firing_for": "20000ms",
    }


def test_long_timers_keep_their_order_and_end_within_a_minute():
    shortened = [TIMERS.shorten(parse_duration(text)) for text in ("1m", "5m", "6m", "30m", "1h", "2d")]
    assert shortened == sorted(set(shortened))
    assert shortened[-1] < 60


def test_shipped_time_counts_the_products_reaction_as_measured_and_scales_only_the_timers():
    # Pending after 16 s, then 6 s for a `for` of two minutes, and 1.5 s for a `group_wait` of 30 s.
    assert TIMERS.shipped_delay_s(16, 23.5, shipped_for_s=120) == 16 + 15 + 15 + 120 + 30
    assert TIMERS.shipped_delay_s(0, TIMERS.shorten(3600) + 6, shipped_for_s=3600) == pytest.approx(30 + 3600 + 120)
