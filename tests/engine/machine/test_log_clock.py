"""The log's time: never back, and on at half speed behind a clock that was set back."""

from pyesdb.engine.log.clock import LogClock

HOUR = 3_600_000_000


class Machine:
    now = 10 * HOUR

    def __call__(self) -> int:
        return self.now


def test_the_log_clock_follows_the_system_clock() -> None:
    machine = Machine()
    clock = LogClock(machine)
    assert clock.after(0) == machine.now
    machine.now += 5
    assert clock.after(machine.now - 5) == machine.now
    assert clock.wait_us(machine.now, machine.now + 7) == 7


def test_after_the_clock_is_set_back_the_log_clock_runs_at_half_speed() -> None:
    machine = Machine()
    clock = LogClock(machine)
    last = clock.after(0)
    machine.now -= HOUR
    for minute in range(121):
        found = clock.after(last)
        assert found == last if minute == 0 else found > last
        assert found == max(10 * HOUR + minute * HOUR // 120, machine.now)
        if minute % 3 == 0:  # an entry; else it was only asked for
            last = found
        machine.now += HOUR // 60
    assert clock.after(last) == machine.now


def test_the_log_clock_advances_although_the_clock_is_set_back_repeatedly() -> None:
    machine = Machine()
    clock = LogClock(machine)
    last = clock.after(0)
    for _ in range(5):
        machine.now -= HOUR
        last = clock.after(last)
        machine.now += 1000
        assert clock.after(last) == last + 500


def test_the_log_clock_is_never_earlier_than_the_entries_of_others() -> None:
    machine = Machine()
    clock = LogClock(machine)
    machine.now -= HOUR
    assert clock.after(10 * HOUR) == 10 * HOUR
    assert clock.after(20 * HOUR) == 20 * HOUR
    machine.now += 1000
    assert clock.after(20 * HOUR) == 20 * HOUR + 500


def test_the_wait_for_a_log_time_accounts_for_the_half_speed() -> None:
    machine = Machine()
    clock = LogClock(machine)
    machine.now -= HOUR
    now = clock.after(10 * HOUR)
    for ahead in (1, 1000, HOUR // 2, HOUR, 5 * HOUR):
        wait = clock.wait_us(now, now + ahead)
        machine.now += wait
        assert clock.after(now) >= now + ahead
        machine.now -= wait
        clock.after(now)
    assert clock.wait_us(now, now + 10 * HOUR) == 11 * HOUR
