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
    "test_without_target_the_environment_names_it": OPENING,
    "test_without_target_and_environment_there_is_no_target": OPENING,
    "test_an_url_from_the_environment_is_judged_too": OPENING,
    "test_what_is_no_target_is_an_invalid_target": OPENING,
    "test_a_database_shows_where_it_is": OPENING,
    "test_max_stores_belongs_to_the_handle": HANDLE,
    "test_flush_waits_for_what_another_thread_is_saying": INTERNALS,
    "test_a_get_with_little_time_does_not_wait_long_for_its_turn": INTERNALS,
    "test_what_waits_behind_a_parked_event_is_passed_in_large_steps": INTERNALS,
    "test_an_end_beside_a_claim_of_another_thread_leaves_nothing_in_flight": INTERNALS,
    "test_an_interrupted_end_stores_what_was_said_and_returns_the_rest": INTERNALS,
    "test_flush_and_the_end_have_a_deadline": INTERNALS,
    "test_flush_says_again_what_could_not_be_sent_meanwhile": INTERNALS,
    "test_a_flush_beside_a_claim_hands_nothing_out_twice": INTERNALS,
    "test_a_freeze_whose_process_died_holds_from_the_next_opening": INTERNALS,
    "test_a_store_that_was_frozen_while_it_was_being_made": INTERNALS,
    "test_duties_pass_over_what_is_frozen": INTERNALS,
    "test_an_unknown_outcome_names_the_command_to_repeat": INTERNALS,
    "test_the_timeout_is_of_the_whole_call": CLOCK,
    "test_a_log_that_a_crash_left_empty_says_what_to_do": FILES,
    "test_read_only_reads_and_changes_no_file": FILES,
    "test_every_write_is_access_denied": FILES,
    "test_read_only_creates_no_database": OPENING,
    "test_a_recovered_store_is_not_erased_at_its_old_time": INTERNALS,
    "test_it_is_erased_when_its_time_is_over_and_not_before": INTERNALS,
    "test_erasure_of_a_store_whose_removal_was_cut_short": INTERNALS,
    "test_the_time_is_looked_at_again_when_somebody_was_faster": INTERNALS,
    "test_a_command_whose_time_passed_while_the_process_was_stopped_is_tried_again": INTERNALS,
    "test_a_page_that_its_bytes_ended_holds_nothing_open": INTERNALS,
    "test_one_that_is_being_made_is_waited_for_as_long_as_the_call_says": INTERNALS,
    "test_no_file_is_opened_by_it_and_closed_stores_have_it_before_their_next_command": INTERNALS,
    "test_the_trouble_of_one_store_is_its_own": INTERNALS,
    "test_retention_and_snapshots_follow": INTERNALS,
}

CLUSTER_MODULES = REMOTE_MODULES | local.MODULES | {"test_config": HANDLE, "test_erasing": FILES}

CLUSTER_TESTS = {
    **REMOTE_TESTS,
    **local.TESTS,
    "test_a_damaged_store_is_named": FILES,
    "test_a_scavenge_erases_the_old_values": FILES,
    "test_it_stays_when_it_was_used": INTERNALS,
    "test_a_state_that_was_deleted_meanwhile_does_not_stay_as_a_snapshot": FILES,
    "test_a_killed_backup_is_no_backup": PROCESSES,
    "test_read_only_and_other_threads": FILES,
    "test_a_directory_of_a_newer_format_is_refused_and_left_alone": FILES,
    "test_a_place_where_nothing_can_be_made_is_a_named_error": OPENING,
    "test_a_path_of_a_megabyte_is_a_named_error": OPENING,
    "test_data_dir_tells_where_the_store_lives": FILES,
    "test_directories_are_0700_and_files_0600": OPENING,
    "test_another_scheme_is_an_invalid_target_never_a_directory": OPENING,
    "test_create_false_needs_a_database": OPENING,
    "test_a_file_is_not_a_database": OPENING,
    "test_a_directory_of_someone_else_is_left_alone": OPENING,
    "test_there_is_no_other_durability": OPENING,
    "test_a_timeout_is_seconds_up_to_120": OPENING,
    "test_a_timeout_may_be_a_timedelta": HANDLE,
    "test_a_database_that_another_process_makes_at_this_moment": PROCESSES,
    "test_recovery_over_a_store_whose_removal_was_cut_short": INTERNALS,
    "test_recovery_of_a_store_whose_removal_was_cut_short": INTERNALS,
    "test_the_seal_of_a_removal_is_lifted": FILES,
    "test_one_stores_damage_is_its_own": "a node replaces a damaged copy",
}

ELSEWHERE_TESTS = {
    **CLUSTER_TESTS,
    "test_copies_are_for_the_owner_only": FILES,
    "test_what_a_fork_forgets": FILES,
    "test_the_data_of_a_removed_store_is_kept_aside": "the clients' node has no files of stores",
    "test_what_fails_late_leaves_a_default_store": "another node does what fails on one",
}

UPKEEP = "it needs untouched files, which the nodes read and write to let stores sleep"
SLEEPING_TESTS = {
    "test_a_short_stream_and_the_newest_events_take_one_statement": UPKEEP,
    "test_what_is_written_beside_a_reader_of_this_process": UPKEEP,
    "test_verify_adds_no_entry": UPKEEP,
}

PLAIN_FILE = "it reads a store's file or a backup without its key"
ENCRYPTED_MODULES = {"test_sql_views": PLAIN_FILE}
ENCRYPTED_TESTS = {
    "test_frozen_stays_frozen_and_a_template_comes_along": PLAIN_FILE,
    "test_any_sqlite_tool_reads_a_backup": PLAIN_FILE,
    "test_what_is_written_meanwhile_is_not_in_it": PLAIN_FILE,
}

ONE_PROCESS = "on Windows, one process at a time opens a directory"
POSIX = "it needs forks, modes of files, or another feature that Windows lacks"
WINDOWS_TESTS = {
    "test_macos_flushes_the_drive_as_appends_do": POSIX,
    "test_a_killed_backup_is_no_backup": POSIX,
    "test_a_forked_child_is_handed_nothing_of_its_parent": POSIX,
    "test_a_place_where_nothing_can_be_made_is_a_named_error": POSIX,
    "test_copies_are_for_the_owner_only": POSIX,
    "test_directories_are_0700_and_files_0600": POSIX,
    "test_a_link_to_a_directory_is_that_directory": "Wine makes no symbolic links",
    "test_flush_and_the_end_have_a_deadline": ONE_PROCESS,
    "test_four_processes_make_as_many_stores_as_max_stores_allows": ONE_PROCESS,
    "test_a_word_that_rode_in_a_cancelled_claim_is_sent_in_time": ONE_PROCESS,
    "test_one_whose_change_of_key_was_cut_short_is_used": "it renames the folder of an open store",
    "test_a_store_is_opened_used_and_closed": POSIX,
    "test_the_others_go_on": POSIX,
    "test_a_store_s_file_as_a_backup_or_an_import_is_refused": POSIX,
}
"""Besides these, `other.other` skips each test that opens its directory in a second process."""

APART = {
    "replicated": (local.MODULES, local.TESTS),
    "remote": (REMOTE_MODULES, REMOTE_TESTS),
    "remote-async": (REMOTE_MODULES, REMOTE_TESTS),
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
    if IS_WINDOWS and test in WINDOWS_TESTS:
        return WINDOWS_TESTS[test]
    modules, tests = APART.get(target, ({}, {}))
    return modules.get(module) or tests.get(test, "")
