"""Tests of tests/contract that say something about local stores only, each with its reason."""

OTHER_PROCESSES = "other processes may not open the directory of a replicated database"
LEADER = "it holds the leader or the lock file of a local write queue"
CLOCK = "the time of an entry comes from the shared log"
RENEWED = "a lost copy is made again from the shared log"
IDLE = "a replicated store follows its log"
ONE_ENTRY = "one entry creates a replicated store, so it is never half made"
SYNCED = 'a replicated store has no durability "os"'

MODULES = {
    "test_forks": OTHER_PROCESSES,
    "test_processes": OTHER_PROCESSES,
    "test_process_ends": OTHER_PROCESSES,
    "test_main_ended": LEADER,
    "test_clock_set_back": CLOCK,
}

TESTS = {
    "test_a_store_that_was_frozen_while_it_was_being_made": ONE_ENTRY,
    "test_one_that_is_being_made_is_waited_for_as_long_as_the_call_says": ONE_ENTRY,
    "test_one_that_was_lost_or_damaged": RENEWED,
    "test_missing_data_is_a_failure_never_a_new_empty_store": RENEWED,
    "test_an_event_that_kills_its_process_is_counted_and_parked_and_the_rest_flows": (
        OTHER_PROCESSES
    ),
    "test_a_store_that_nobody_has_written_to_yet": IDLE,
    "test_a_new_store_is_one_whole_file_that_uses_a_log_from_then_on": IDLE,
    "test_files_that_are_no_backup": IDLE,
    "test_a_backup_of_pages_of_several_moments_is_none": IDLE,
    "test_durability_holds_from_the_next_commit": "the shared log is synced, not the file",
    "test_every_setting_reaches_stores_that_are_created_and_no_other": SYNCED,
    "test_parameters_win_over_config_and_config_over_variables": SYNCED,
    "test_memory_is_durable_by_os_whatever_config_says": SYNCED,
    "test_memory_is_always_durable_by_os": SYNCED,
    "test_memory_stays_durable_by_os": SYNCED,
    "test_defaults_of_open_are_written_into_created_stores": SYNCED,
    "test_four_processes_make_as_many_stores_as_max_stores_allows": OTHER_PROCESSES,
    "test_a_process_that_has_it_open_is_refused_at_once": OTHER_PROCESSES,
    "test_a_process_that_is_behind_undoes_nothing": OTHER_PROCESSES,
    "test_processes_share_the_events_and_keep_the_order_of_streams": OTHER_PROCESSES,
    "test_who_waits_here_gets_what_another_process_appends_and_returns": OTHER_PROCESSES,
    "test_processes_sell_each_seat_once": OTHER_PROCESSES,
    "test_who_may_only_read_logs_it_and_changes_nothing": OTHER_PROCESSES,
    "test_it_is_logged_once_and_told_to_other_processes": OTHER_PROCESSES,
    "test_a_missing_file_is_logged_once_and_told_to_other_processes": OTHER_PROCESSES,
    "test_another_process_notices": OTHER_PROCESSES,
    "test_two_processes_one_winner": OTHER_PROCESSES,
    "test_a_process_that_had_it_open_all_the_time_goes_on": OTHER_PROCESSES,
    "test_a_process_that_writes_while_it_comes_back_may_try_again": OTHER_PROCESSES,
    "test_limits_hold_in_a_process_that_has_the_store_open": OTHER_PROCESSES,
    "test_a_change_reaches_other_processes_when_they_look": OTHER_PROCESSES,
    "test_an_index_in_a_process_that_has_the_store_open": OTHER_PROCESSES,
    "test_two_processes_change_different_settings": OTHER_PROCESSES,
    "test_each_task_has_its_own_deadline": LEADER,
    "test_a_word_that_rode_in_a_cancelled_claim_is_sent_in_time": LEADER,
    "test_a_get_with_little_time_does_not_wait_long_for_its_turn": LEADER,
    "test_flush_and_the_end_have_a_deadline": LEADER,
    "test_the_timeout_is_the_deadline_of_the_next_call": LEADER,
    "test_damage_is_removed_and_recovered_as_it_is": RENEWED,
    "test_an_event_without_a_name_is_damage": "it writes through the connection of the applier",
    "test_no_file_is_opened_by_it_and_closed_stores_have_it_before_their_next_command": IDLE,
}


def local_only(module: str, test: str) -> str:
    """Why a test does not apply to replicated stores; "" if it does."""
    return MODULES.get(module) or TESTS.get(test, "")
