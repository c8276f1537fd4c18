"""Tests of this directory that say nothing about some targets, each with its reason."""

from pyesdb.platform import IS_WINDOWS
from tests.support.options import chosen
from tests.support.replicated import local

OPENING = "a server is opened by its address"
PROCESSES = "it opens the directory in several processes"
INTERNALS = "it changes parts of the engine, which a server has in its own process"
FILES = "it changes or compares files while no server has them open"
CLOCK = "it stops the clock, by which the event loops of client and server run"
HANDLE = "it is about settings of one handle, which a server has for all its clients"

REMOTE_MODULES = {
    "test_processes": PROCESSES,
    "test_process_ends": PROCESSES,
    "test_forks": PROCESSES,
    "test_main_ended": INTERNALS,
    "test_reads_beside_a_scavenge": INTERNALS,
    "test_systems_without_descriptor_locks": FILES,
}

REMOTE_TESTS = {
    "test_memory_is_private_and_erased_at_close": OPENING,
    "test_the_environment_supplies_a_missing_target": OPENING,
    "test_opening_without_any_target_fails": OPENING,
    "test_a_url_from_the_environment_is_checked_too": OPENING,
    "test_a_bad_target_raises_invalid_target": OPENING,
    "test_a_database_shows_its_location": OPENING,
    "test_max_stores_applies_only_to_the_handle_that_sets_it": HANDLE,
    "test_flush_waits_for_acks_that_another_thread_is_sending": INTERNALS,
    "test_a_get_with_a_short_timeout_does_not_wait_for_a_busy_write_queue": INTERNALS,
    "test_events_after_a_parked_event_are_skipped_in_large_steps": INTERNALS,
    "test_closing_during_a_claim_of_another_thread_leaves_nothing_in_flight": INTERNALS,
    "test_an_interrupted_exit_stores_pending_acks_and_releases_unsettled_events": INTERNALS,
    "test_flush_and_close_have_a_deadline": INTERNALS,
    "test_flush_resends_acks_that_failed_meanwhile": INTERNALS,
    "test_a_flush_during_a_claim_delivers_nothing_twice": INTERNALS,
    "test_a_freeze_interrupted_by_a_crash_takes_effect_at_the_next_open": INTERNALS,
    "test_freezing_a_half_created_store_completes_its_creation": INTERNALS,
    "test_periodic_tasks_skip_frozen_stores": INTERNALS,
    "test_an_unknown_outcome_carries_the_command_id_for_a_safe_retry": INTERNALS,
    "test_the_timeout_covers_the_whole_call": CLOCK,
    "test_the_error_for_a_wal_that_a_crash_left_empty_has_a_remedy": FILES,
    "test_read_only_reads_and_changes_no_file": FILES,
    "test_every_write_is_access_denied": FILES,
    "test_read_only_creates_no_database": OPENING,
    "test_a_recovered_store_is_not_erased_at_its_former_trash_expiry": INTERNALS,
    "test_a_removed_store_is_erased_exactly_when_it_expires": INTERNALS,
    "test_a_half_removed_store_can_be_erased": INTERNALS,
    "test_expiry_is_checked_again_after_a_concurrent_recovery": INTERNALS,
    "test_a_command_that_timed_out_during_a_process_pause_is_retried": INTERNALS,
    "test_a_page_that_ends_at_its_byte_limit_leaves_no_transaction_open": INTERNALS,
    "test_a_call_waits_for_a_store_being_created_until_its_timeout": INTERNALS,
    "test_a_template_change_reaches_closed_stores_at_their_next_command": INTERNALS,
    "test_a_failing_store_does_not_keep_a_change_from_the_others": INTERNALS,
    "test_retention_and_snapshot_settings_take_effect": INTERNALS,
}

PATCHED = "it patches or inspects the engine in this process, which does not own the store"
SERVER_LOG = "it reads the log or the spans of the server, which is in another process"
PROCESSES_TESTS = {
    **REMOTE_TESTS,
    "test_an_entry_records_the_time_the_change_the_process_and_the_host": "it expects its own pid",
    "test_a_path_of_a_megabyte_raises_a_typed_error": OPENING,
    "test_a_backup_excludes_events_that_are_written_meanwhile": PATCHED,
    "test_a_memory_database_always_has_durability_os": OPENING,
    "test_a_failing_notification_does_not_undo_a_commit": PATCHED,
    "test_a_used_default_store_is_not_replaced": PATCHED,
    "test_a_late_failure_of_the_replacement_leaves_a_default_store": PATCHED,
    "test_large_events_are_scavenged_a_few_at_a_time": PATCHED,
    "test_a_large_file_is_rewritten_on_request": PATCHED,
    "test_a_snapshot_from_before_a_deletion_is_not_combined_with_later_events": PATCHED,
    "test_a_snapshot_is_not_used_if_later_events_are_truncated_during_the_load": PATCHED,
    "test_handle_reads_the_events_back_if_the_answer_has_no_timestamp": PATCHED,
    "test_a_snapshot_is_not_used_if_the_events_after_it_are_hidden": SERVER_LOG,
    "test_a_memory_database_reports_durability_os": OPENING,
    "test_an_unknown_url_scheme_is_refused_and_creates_no_directory": OPENING,
    "test_a_store_restored_into_memory_has_durability_os": OPENING,
    "test_a_database_that_another_process_is_creating_can_be_opened": PATCHED,
    "test_large_events_after_small_ones_do_not_make_a_large_page": PATCHED,
    "test_a_short_stream_and_the_newest_events_take_one_statement": PATCHED,
    "test_a_read_includes_events_appended_while_its_first_page_is_fetched": PATCHED,
    "test_a_read_sees_a_truncation_within_its_first_page": PATCHED,
    "test_a_read_sees_a_truncation_beyond_its_first_page": PATCHED,
    "test_a_read_sees_a_deletion_during_its_first_page": PATCHED,
    "test_a_read_finds_a_stream_that_is_created_during_the_lookup": PATCHED,
    "test_a_condition_sees_events_appended_after_a_single_page_read": PATCHED,
    "test_a_half_removed_store_can_be_recovered": PATCHED,
    "test_a_store_can_be_recovered_under_the_id_of_a_half_removed_store": PATCHED,
    "test_a_half_removed_store_expires": PATCHED,
    "test_a_sparse_selector_finds_all_events_over_several_scan_ranges": PATCHED,
    "test_one_trace_leads_from_the_request_to_the_read_model": SERVER_LOG,
}

EMBEDDED = "its worker runs inside process 0, which feeds only its own stores"
OWN_CLOCK = "it stops the clock of process 0 only"
SIBLINGS_TESTS = {
    "test_an_unknown_outcome_names_the_idempotency_key": PATCHED,
    "test_a_token_gets_the_changes_of_its_own_stores": "a change can be reported twice",
    "test_sql_statements_are_queued_per_token_and_do_not_block_other_calls": PATCHED,
    "test_cancelling_ends_the_process": PATCHED,
    "test_a_disconnect_stops_a_job": PATCHED,
    "test_a_disconnect_stops_a_scavenge_that_waits_for_projections": PATCHED,
    "test_the_console_shows_progress_only_to_the_token_of_the_job": PATCHED,
    "test_erasure_needs_the_typed_id": "its shipper has no thread that answers other processes",
    "test_the_header_of_a_request_reaches_a_webhook": SERVER_LOG,
    "test_a_delay_counts_from_the_creation_of_each_event": OWN_CLOCK,
    "test_events_before_the_start_are_not_skipped": OWN_CLOCK,
    "test_a_restored_store_is_frozen_so_that_workers_do_not_repeat_delayed_events": EMBEDDED,
}
"""Tests in tests/process that do not apply to a run with `--processes`."""

CLUSTER_MODULES = REMOTE_MODULES | local.MODULES | {"test_config": HANDLE, "test_erasing": FILES}

CLUSTER_TESTS = {
    **REMOTE_TESTS,
    **local.TESTS,
    "test_the_error_names_a_damaged_store": FILES,
    "test_a_scavenge_erases_the_old_values": FILES,
    "test_a_used_default_store_is_not_replaced": INTERNALS,
    "test_no_snapshot_is_stored_for_a_stream_that_was_deleted_during_the_decision": FILES,
    "test_a_killed_backup_leaves_no_valid_file": PROCESSES,
    "test_backups_work_from_several_threads_and_read_only_handles": FILES,
    "test_a_directory_of_a_newer_format_is_refused_and_left_alone": FILES,
    "test_an_unusable_location_raises_a_typed_error": OPENING,
    "test_a_path_of_a_megabyte_raises_a_typed_error": OPENING,
    "test_data_dir_is_the_directory_of_the_store": FILES,
    "test_directories_are_0700_and_files_0600": OPENING,
    "test_an_unknown_url_scheme_is_refused_and_creates_no_directory": OPENING,
    "test_open_with_create_false_fails_for_a_missing_database": OPENING,
    "test_a_regular_file_is_refused_as_a_database": OPENING,
    "test_a_directory_with_foreign_files_is_left_alone": OPENING,
    "test_an_unknown_durability_is_refused": OPENING,
    "test_the_timeout_must_be_at_most_120_seconds": OPENING,
    "test_a_timeout_may_be_a_timedelta": HANDLE,
    "test_a_database_that_another_process_is_creating_can_be_opened": PROCESSES,
    "test_a_store_can_be_recovered_under_the_id_of_a_half_removed_store": INTERNALS,
    "test_a_half_removed_store_can_be_recovered": INTERNALS,
    "test_a_backup_taken_during_a_removal_restores_to_a_writable_store": FILES,
    "test_damage_to_one_store_affects_no_other": "a node replaces a damaged copy",
}

ELSEWHERE_TESTS = {
    **CLUSTER_TESTS,
    "test_only_the_owner_can_read_the_files_of_a_copy": FILES,
    "test_a_copy_up_to_a_position_contains_nothing_from_later_events": FILES,
    "test_the_files_of_a_removed_store_are_moved_and_not_deleted": (
        "the clients' node has no files of stores"
    ),
    "test_a_late_failure_of_the_replacement_leaves_a_default_store": (
        "another node does what fails on one"
    ),
}

UPKEEP = "it needs untouched files, which the nodes read and write to let stores sleep"
SLEEPING_TESTS = {
    "test_a_short_stream_and_the_newest_events_take_one_statement": UPKEEP,
    "test_a_read_only_handle_sees_later_writes_of_its_process": UPKEEP,
    "test_verify_writes_nothing": UPKEEP,
}

PLAIN_FILE = "it reads a store's file or a backup without its key"
ENCRYPTED_MODULES = {"test_sql_views": PLAIN_FILE}
ENCRYPTED_TESTS = {
    "test_a_restored_store_keeps_its_frozen_state_and_its_template": PLAIN_FILE,
    "test_any_sqlite_tool_reads_a_backup": PLAIN_FILE,
    "test_a_backup_excludes_events_that_are_written_meanwhile": PLAIN_FILE,
}

ONE_PROCESS = "on Windows, one process at a time opens a directory"
POSIX = "it needs forks, modes of files, or another feature that Windows lacks"
WINDOWS_TESTS = {
    "test_a_backup_on_macos_uses_full_fsync": POSIX,
    "test_a_killed_backup_leaves_no_valid_file": POSIX,
    "test_a_forked_child_gets_no_events_from_its_parents_consumer": POSIX,
    "test_an_unusable_location_raises_a_typed_error": POSIX,
    "test_only_the_owner_can_read_the_files_of_a_copy": POSIX,
    "test_directories_are_0700_and_files_0600": POSIX,
    "test_a_symbolic_link_opens_the_same_database_as_its_target": "Wine makes no symbolic links",
    "test_flush_and_close_have_a_deadline": ONE_PROCESS,
    "test_four_processes_create_exactly_as_many_stores_as_max_stores_allows": ONE_PROCESS,
    "test_an_ack_that_was_part_of_a_cancelled_claim_is_sent_in_time": ONE_PROCESS,
    "test_a_default_store_with_an_interrupted_key_change_counts_as_used": (
        "it renames the folder of an open store"
    ),
    "test_a_store_is_opened_used_and_closed": POSIX,
    "test_a_store_of_another_user_does_not_affect_the_other_stores": POSIX,
    "test_the_file_of_an_open_store_is_refused_as_a_backup_or_an_import": POSIX,
}
"""Besides these, `other.other` skips each test that opens its directory in a second process."""

APART = {
    "replicated": (local.MODULES, local.TESTS),
    "remote": (REMOTE_MODULES, REMOTE_TESTS),
    "remote-async": (REMOTE_MODULES, REMOTE_TESTS),
    "processes": (REMOTE_MODULES, PROCESSES_TESTS),
    "processes-forwarded": (REMOTE_MODULES, PROCESSES_TESTS),
    "cluster": (CLUSTER_MODULES, CLUSTER_TESTS),
    "cluster-async": (CLUSTER_MODULES, CLUSTER_TESTS),
    "cluster-elsewhere": (CLUSTER_MODULES, ELSEWHERE_TESTS),
}


def inapplicable(target: str, module: str, test: str, *, stopped: bool = False) -> str:
    """Why a test does not apply to a target; "" if it does. `stopped`: it stops the clock."""
    if stopped and target.startswith("cluster"):
        return local.CLOCK
    if chosen.sleeping and target.startswith("cluster") and test in SLEEPING_TESTS:
        return SLEEPING_TESTS[test]
    without_key = ENCRYPTED_MODULES.get(module) or ENCRYPTED_TESTS.get(test)
    if chosen.encrypted and target.startswith("cluster") and without_key:
        return without_key
    if chosen.processes > 1 and test in SIBLINGS_TESTS:
        return SIBLINGS_TESTS[test]
    if IS_WINDOWS and test in WINDOWS_TESTS:
        return WINDOWS_TESTS[test]
    modules, tests = APART.get(target, ({}, {}))
    return modules.get(module) or tests.get(test, "")
