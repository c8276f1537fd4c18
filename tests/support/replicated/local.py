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
    "test_freezing_a_half_created_store_completes_its_creation": ONE_ENTRY,
    "test_a_call_waits_for_a_store_being_created_until_its_timeout": ONE_ENTRY,
    "test_a_lost_or_damaged_default_store_can_be_replaced": RENEWED,
    "test_a_store_whose_files_are_missing_fails_and_is_not_recreated_empty": RENEWED,
    "test_an_event_that_kills_its_process_is_parked_and_the_rest_are_delivered": (OTHER_PROCESSES),
    "test_a_reader_of_an_unused_store_sees_the_writes_of_another_process": IDLE,
    "test_a_new_store_is_a_single_file_in_wal_mode": IDLE,
    "test_files_that_are_not_backups_are_refused": IDLE,
    "test_a_read_only_backup_fails_if_a_writer_opens_the_store_meanwhile": IDLE,
    "test_durability_applies_from_the_next_commit": "the shared log is synced, not the file",
    "test_settings_apply_only_to_newly_created_stores": SYNCED,
    "test_parameters_win_over_config_and_config_over_variables": SYNCED,
    "test_a_memory_database_always_has_durability_os": SYNCED,
    "test_a_memory_database_reports_durability_os": SYNCED,
    "test_a_store_restored_into_memory_has_durability_os": SYNCED,
    "test_the_durability_and_timeout_of_open_are_stored_in_new_stores": SYNCED,
    "test_four_processes_create_exactly_as_many_stores_as_max_stores_allows": OTHER_PROCESSES,
    "test_a_process_that_has_the_store_open_is_refused_at_once": OTHER_PROCESSES,
    "test_a_process_with_a_stale_catalog_does_not_undo_a_freeze_or_a_setting": OTHER_PROCESSES,
    "test_processes_share_the_events_and_keep_the_order_of_streams": OTHER_PROCESSES,
    "test_a_waiting_consumer_gets_events_that_another_process_appends_or_nacks": OTHER_PROCESSES,
    "test_processes_sell_each_seat_once": OTHER_PROCESSES,
    "test_a_read_only_handle_logs_damage_once_and_changes_nothing": OTHER_PROCESSES,
    "test_damage_is_logged_once_and_reported_to_other_processes": OTHER_PROCESSES,
    "test_a_missing_file_is_logged_once_and_reported_to_other_processes": OTHER_PROCESSES,
    "test_another_process_notices_the_replacement": OTHER_PROCESSES,
    "test_a_database_that_another_process_is_creating_can_be_opened": OTHER_PROCESSES,
    "test_a_default_store_with_an_interrupted_key_change_counts_as_used": OTHER_PROCESSES,
    "test_only_one_of_two_processes_recovers_a_store": OTHER_PROCESSES,
    "test_a_process_that_kept_the_store_open_continues_after_the_recovery": OTHER_PROCESSES,
    "test_another_process_finishes_an_interrupted_recovery": OTHER_PROCESSES,
    "test_limits_apply_in_a_process_that_has_the_store_open": OTHER_PROCESSES,
    "test_a_change_reaches_other_processes_when_they_poll": OTHER_PROCESSES,
    "test_an_index_change_reaches_a_process_that_has_the_store_open": OTHER_PROCESSES,
    "test_two_processes_change_different_settings": OTHER_PROCESSES,
    "test_each_task_has_its_own_deadline": LEADER,
    "test_an_ack_that_was_part_of_a_cancelled_claim_is_sent_in_time": LEADER,
    "test_a_get_with_a_short_timeout_does_not_wait_for_a_busy_write_queue": LEADER,
    "test_flush_and_close_have_a_deadline": LEADER,
    "test_a_changed_timeout_applies_to_the_next_call": LEADER,
    "test_a_damaged_store_is_removed_and_recovered_unchanged": RENEWED,
    "test_an_event_whose_type_name_is_missing_is_reported_as_damage": (
        "it writes through the connection of the applier"
    ),
    "test_a_template_change_reaches_closed_stores_at_their_next_command": IDLE,
}


def local_only(module: str, test: str) -> str:
    """Why a test does not apply to replicated stores; "" if it does."""
    return MODULES.get(module) or TESTS.get(test, "")
