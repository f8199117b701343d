//! The mutants, ordered by the rules in `docs/internals/rules` that they break.

use crate::invariants::{
    copies_are_equal, copies_are_restored, former_primary_is_silent, linearizable, memory_and_queues_are_bounded,
    messages_arrive_unchanged, monotonic_reads, no_acknowledged_write_lost, no_foreign_value, no_needless_loss,
    no_stale_read, one_primary_per_epoch, one_topology, planned_changes_hide_no_key, planned_changes_refuse_nothing,
};

pub(crate) struct Mutant {
    /// The name in its `mutant!` call.
    pub(crate) name: &'static str,
    /// The invariant that it must violate, or the path of the scenario or unit test that must fail.
    pub(crate) caught_by: &'static str,
}

const fn mutant(name: &'static str, caught_by: &'static str) -> Mutant {
    Mutant { name, caught_by }
}

const SESSION_HISTORIES: &str = "scenarios::sessions::no_history_breaks_a_promise_of_a_session";

pub(crate) const MUTANTS: &[Mutant] = &[
    // C3, C8 to C10, E7, F2, F6, L3, M1, P2 and X11: the session
    mutant("transaction_is_never_isolated", SESSION_HISTORIES),
    mutant("split_write_says_not_executed", SESSION_HISTORIES),
    mutant("gather_overtakes_earlier_commands", SESSION_HISTORIES),
    mutant(
        "strict_reads_are_gathered",
        "scenarios::gathers::with_strict_an_mget_that_sees_a_write_also_sees_the_write_before_it",
    ),
    mutant(
        "gather_waits_for_a_paused_member",
        "scenarios::gathers::a_paused_member_delays_the_keys_of_others_only_briefly",
    ),
    mutant(
        "own_list_ignores_unread_replies",
        "scenarios::gathers::while_unread_replies_fill_their_account_a_node_gathers_no_long_list_of_its_own",
    ),
    mutant(
        "long_read_starts_without_room",
        "scenarios::gathers::without_room_long_reads_wait_in_turn_until_an_unread_reply_is_gone",
    ),
    mutant("requests_in_flight_are_unlimited", "scenarios::sessions::many_deep_pipelines_take_turns"),
    mutant("peers_starve_clients", "scenarios::sessions::a_full_log_delays_no_write_behind_later_ones_of_a_peer"),
    mutant(
        "task_that_has_written_says_not_executed",
        "scenarios::not_executed::a_script_without_isolation_is_not_executed_only_if_it_has_not_written",
    ),
    mutant(
        "failed_list_stays_on_other_members",
        "scenarios::sessions::no_member_keeps_its_part_of_a_list_that_has_failed",
    ),
    mutant(
        "fetch_waits_for_a_paused_member",
        "scenarios::sessions::long_replies_fail_together_when_their_holder_stays_silent",
    ),
    mutant(
        "change_leaves_its_partition_resting",
        "scenarios::rests::a_partition_that_has_rested_waits_for_its_replica_and_expires_its_keys_like_a_busy_one",
    ),
    mutant(
        "rest_counts_as_silence",
        "scenarios::rests::a_partition_that_has_rested_waits_for_its_replica_and_expires_its_keys_like_a_busy_one",
    ),
    mutant(
        "writes_go_on_at_a_replicas_limit",
        "scenarios::long_values::at_the_limit_only_the_commands_that_store_wait",
    ),
    mutant("backlog_counts_as_silence", "scenarios::load::a_replica_whose_changes_wait_behind_others_stays_in_sync"),
    mutant(
        "unread_confirmations_count_as_silence",
        "scenarios::load::a_stream_that_is_held_up_costs_neither_of_its_members_a_replica",
    ),
    mutant("busy_member_counts_as_silent", "scenarios::load::a_member_whose_threads_lag_keeps_and_costs_no_mark"),
    mutant("failed_socket_ends_its_pipeline", SESSION_HISTORIES),
    mutant("late_write_of_a_closed_client_starts", SESSION_HISTORIES),
    mutant("push_interrupts_a_reply", SESSION_HISTORIES),
    mutant("task_overtakes_earlier_commands", SESSION_HISTORIES),
    mutant("last_replies_leave_before_the_close", SESSION_HISTORIES),
    mutant("long_reply_ignores_the_positions", SESSION_HISTORIES),
    mutant("message_overtakes_a_write", SESSION_HISTORIES),
    mutant("strict_splits_a_command", SESSION_HISTORIES),
    mutant("strict_reorders_partitions", SESSION_HISTORIES),
    mutant("fast_get_ignores_the_database", "scenarios::sessions::no_history_shows_whether_a_command_took_a_fast_way"),
    mutant(
        "invalidation_waits_for_slow_commands",
        "scenarios::tracking::tracked_values_are_not_kept_while_their_primary_cannot_reach_the_node",
    ),
    // D1 to D3: compression
    mutant(
        "append_lacks_its_dictionaries",
        "scenarios::compression::values_of_every_dictionary_survive_each_node_after_the_rule_is_gone",
    ),
    mutant(
        "chunk_lacks_its_dictionaries",
        "scenarios::compression::values_of_every_dictionary_survive_each_node_after_the_rule_is_gone",
    ),
    mutant(
        "dictionaries_share_an_id",
        "scenarios::compression::values_of_every_dictionary_survive_each_node_after_the_rule_is_gone",
    ),
    mutant("snapshot_lacks_its_dictionaries", "scenarios::compression::a_snapshot_has_the_dictionaries_of_its_values"),
    mutant(
        "record_needs_no_dictionary",
        "scenarios::compression::a_replica_that_has_dropped_a_dictionary_gets_it_again",
    ),
    mutant(
        "unknown_dictionary_is_not_reported",
        "scenarios::compression::a_replica_that_has_dropped_a_dictionary_gets_it_again",
    ),
    mutant("dictionaries_stay_forever", "scenarios::compression::dictionaries_go_with_their_last_value"),
    mutant(
        "dictionary_outlives_a_flush",
        "scenarios::compression::no_dictionary_outlives_a_flush_although_clients_go_on_writing",
    ),
    mutant("dictionary_outlives_a_missed_flush", "scenarios::compression::no_dictionary_outlives_a_missed_flush"),
    mutant(
        "training_outlives_a_flush",
        "scenarios::compression::no_dictionary_outlives_a_flush_although_clients_go_on_writing",
    ),
    mutant(
        "log_keeps_a_dictionary_for_one_record",
        "replica::log::tests::a_dictionary_stays_until_its_last_record_is_trimmed",
    ),
    mutant("chunk_needs_no_dictionary", "protocol::codec::tests::a_chunk_is_complete_only_with_its_dictionaries"),
    // U1 to U9: late members
    mutant("rebuild_evicts_at_once", "scenarios::late_pods::random::no_history_loses_a_key_without_a_reason"),
    mutant("rebuild_evicts_protected_entries", "scenarios::late_pods::sessions_are_never_evicted_for_a_rebuild"),
    mutant("full_replica_is_ignored", "scenarios::pinned::a_full_replica_stops_the_writes_of_its_primaries"),
    mutant("pinned_writes_in_flight_are_unlimited", "scenarios::pinned::a_paused_replica_is_not_sent_more_than_fits"),
    mutant(
        "large_pinned_writes_ignore_each_other",
        "scenarios::pinned::large_writes_that_would_together_overfill_a_replica_are_refused",
    ),
    mutant("pinned_growth_is_reported_late", "scenarios::pinned::members_without_a_vote_learn_of_each_others_writes"),
    mutant(
        "stand_ins_take_pinned_memory",
        "scenarios::pinned::two_nodes_hold_all_copies_of_full_queues_and_take_writes_for_what_is_consumed",
    ),
    mutant("missing_copies_need_no_memory", "scenarios::pinned::a_node_that_returns_has_room_for_its_copies"),
    mutant("copies_exceed_the_pinned_memory", "scenarios::pinned::no_copy_is_built_where_its_pinned_entries_dont_fit"),
    mutant(
        "build_without_memory_is_kept",
        "scenarios::pinned::copies_that_dont_fit_on_a_smaller_node_keep_no_others_waiting",
    ),
    mutant("builds_are_not_planned_again", "scenarios::pinned::builds_are_cancelled_when_their_node_loses_its_memory"),
    mutant(
        "missing_copy_waits_for_a_full_member",
        "topology::next_topology::tests::pinned_copies_that_no_longer_fit_on_their_home_are_built_elsewhere",
    ),
    mutant(
        "chunks_wait_for_the_eviction_of_pinned_entries",
        "scenarios::pinned::a_node_that_pinned_entries_overfill_builds_copies_without_any",
    ),
    mutant(
        "repeated_chunks_are_progress",
        "replica::tests::chunks_that_a_full_member_declines_count_as_moved_only_once",
    ),
    mutant("missing_member_loses_its_place", "scenarios::late_pods::random::no_history_loses_a_key_without_a_reason"),
    mutant("spare_copies_are_never_dropped", "scenarios::late_pods::writes_drop_spare_copies_before_they_evict"),
    mutant("unfinished_stand_in_is_kept", "scenarios::late_pods::stand_ins_whose_source_pauses_displace_no_sessions"),
    mutant(
        "drain_evicts_for_a_paused_member",
        "scenarios::late_pods::a_roll_evicts_nothing_while_another_node_is_paused",
    ),
    mutant(
        "added_nodes_do_not_wait_for_the_first",
        "scenarios::late_pods::added_nodes_start_no_cluster_while_the_first_ones_are_paused",
    ),
    mutant(
        "restored_partitions_have_no_size",
        "scenarios::late_pods::a_full_cache_that_starts_without_one_volume_builds_no_spare_copies",
    ),
    mutant(
        "detector_idles_after_a_false_suspicion",
        "scenarios::late_pods::one_of_two_nodes_that_was_paused_undoes_no_write_of_the_other",
    ),
    mutant("member_that_was_down_offers_nothing", no_needless_loss::NAME),
    mutant(
        "events_forget_a_member_that_is_down",
        "scenarios::late_pods::subscribers_of_a_node_that_has_rejoined_get_their_messages",
    ),
    mutant(
        "bootstrap_forgets_absent_holders",
        "scenarios::late_pods::a_stopped_cache_waits_for_the_volume_of_its_last_node",
    ),
    mutant("loading_counts_as_absence", "scenarios::late_pods::a_stopped_cache_waits_for_the_volume_of_its_last_node"),
    mutant(
        "partition_is_restored_to_a_node_that_never_joined",
        "scenarios::late_pods::a_last_holder_that_is_terminated_as_it_rejoins_keeps_its_partitions",
    ),
    mutant("only_one_snapshot_is_restored", "scenarios::late_pods::a_crash_just_after_a_clean_start_loses_nothing"),
    mutant(
        "handover_ends_despite_progress",
        "scenarios::late_pods::nodes_stay_as_long_as_their_handover_makes_progress",
    ),
    mutant("all_of_four_members_vote", "scenarios::late_pods::four_nodes_survive_the_zone_with_two_of_them"),
    mutant("transfers_have_no_floor", "peers::pacing::tests::under_full_load_all_streams_share_the_floor"),
    mutant(
        "transfers_ignore_delays",
        "peers::pacing::tests::slow_chunks_bring_a_node_down_to_its_floor_and_it_recovers",
    ),
    mutant("full_member_takes_chunks", "scenarios::late_pods::random::no_history_loses_a_key_without_a_reason"),
    mutant("loss_is_not_reported", "scenarios::late_pods::random::no_history_loses_a_key_without_a_reason"),
    // W10: changes of elements
    mutant(
        "elements_are_added_to_another_version",
        "scenarios::volumes::a_returning_node_adds_no_field_to_its_older_version_of_a_hash",
    ),
    mutant(
        "changes_between_two_pieces_are_lost",
        "scenarios::collections::large_collections_that_change_are_copied_in_pieces",
    ),
    // I4 and I5: tracking
    mutant("tracking_ignores_prefixes_and_tags", "scenarios::tracking::tracked_values_follow_writes_through_moves"),
    mutant(
        "tracking_ignores_gaps",
        "scenarios::tracking::a_value_whose_only_invalidation_is_lost_with_a_stream_is_dropped",
    ),
    mutant(
        "tracking_trusts_a_stalled_stream",
        "scenarios::tracking::tracked_values_are_not_kept_while_their_primary_cannot_reach_the_node",
    ),
    // C6: scripts
    mutant(
        "stopped_script_keeps_its_changes",
        "scenarios::transactions::a_script_that_needs_another_partition_leaves_no_trace",
    ),
    // H1 to H10: reads from replicas
    mutant(
        "read_lease_is_ignored",
        "scenarios::replica_reads::a_replica_that_is_cut_off_stops_reading_before_writes_skip_it",
    ),
    mutant(
        "topology_ignores_read_leases",
        "scenarios::replica_reads::a_replica_that_is_cut_off_stops_reading_before_writes_skip_it",
    ),
    mutant(
        "replica_reads_after_it_has_accepted",
        "tests::read_leases::a_read_lease_ends_with_the_acceptance_of_a_topology_and_does_not_return_with_its_commit",
    ),
    mutant(
        "read_lease_outlives_its_topology",
        "tests::read_leases::a_read_lease_ends_with_the_acceptance_of_a_topology_and_does_not_return_with_its_commit",
    ),
    mutant(
        "read_lease_is_renewed_for_an_old_topology",
        "tests::read_leases::a_voter_that_has_accepted_a_later_topology_renews_no_read_lease",
    ),
    mutant(
        "primary_returns_dirty_values",
        "scenarios::replica_reads::a_read_never_returns_an_older_value_than_an_earlier_read",
    ),
    mutant(
        "replica_returns_dirty_values",
        "scenarios::replica_reads::a_read_never_returns_an_older_value_than_an_earlier_read",
    ),
    mutant(
        "replica_reads_before_it_has_what_was_read",
        "replica::tests::a_read_grant_is_valid_from_its_sequence_and_in_its_topology",
    ),
    mutant("replica_read_overtakes_its_connection", linearizable::NAME),
    mutant(
        "primary_returns_dirty_misses",
        "scenarios::replica_reads::a_miss_waits_for_a_removal_but_not_for_other_writes",
    ),
    mutant("replicas_read_during_a_commit", "scenarios::replica_reads::no_replica_shows_a_part_of_a_commit"),
    mutant("run_does_not_wait_for_readers", "scenarios::replica_reads::no_replica_shows_a_part_of_a_commit"),
    mutant("readers_resume_before_the_commit", "scenarios::replica_reads::no_replica_shows_a_part_of_a_commit"),
    mutant("late_append_restores_a_read_grant", "replica::tests::a_late_append_does_not_restore_a_revoked_read_grant"),
    mutant(
        "interest_is_confirmed_before_changes_are_clean",
        "scenarios::replica_reads::a_new_subscriber_reads_the_writes_for_which_it_gets_no_event",
    ),
    mutant(
        "replica_trusts_its_deadlines",
        "scenarios::replica_reads::a_replica_that_got_a_key_late_does_not_return_it_after_its_ttl",
    ),
    mutant("ttl_starts_after_a_pause", "scenarios::replica_reads::a_pause_of_a_replica_extends_no_ttl"),
    mutant(
        "replica_reads_a_part_of_a_transaction",
        "scenarios::replica_reads::no_replica_returns_a_part_of_a_write_that_exceeds_one_message",
    ),
    mutant(
        "hot_key_fills_the_reported_hits",
        "scenarios::replica_reads::a_hot_key_hides_no_other_hits_from_the_primary",
    ),
    mutant(
        "replica_reports_no_hits",
        "scenarios::replica_reads::a_key_that_is_read_only_from_replicas_is_not_evicted_first",
    ),
    // E2 to E6: events
    mutant("subscription_is_not_confirmed", "scenarios::pubsub::a_subscription_is_answered_when_all_nodes_know_it"),
    mutant("planned_leave_makes_a_gap", "scenarios::pubsub::a_roll_makes_no_gap_for_the_subscribers_of_other_nodes"),
    mutant("dead_member_makes_no_gap", "scenarios::pubsub::subscribers_are_closed_when_a_member_is_declared_down"),
    mutant(
        "broken_stream_makes_no_gap",
        "scenarios::pubsub::a_subscriber_is_closed_as_soon_as_a_stream_to_its_node_ends",
    ),
    mutant(
        "messages_are_not_relayed",
        "scenarios::pubsub::subscribers_on_both_sides_of_a_cut_link_get_every_message_through_a_relay",
    ),
    mutant(
        "silent_relay_makes_no_gap",
        "scenarios::pubsub::a_subscriber_is_closed_when_its_relay_stops_passing_events_on",
    ),
    mutant(
        "refused_message_keeps_earlier_writes",
        "scenarios::pubsub::a_script_whose_message_is_refused_has_written_nothing",
    ),
    mutant("lost_lease_makes_no_gap", "scenarios::pubsub::a_subscriber_is_closed_when_its_node_is_cut_off"),
    mutant(
        "primary_without_interests_makes_no_gap",
        "scenarios::pubsub::a_subscriber_is_closed_if_a_new_primary_did_not_know_of_it",
    ),
    mutant(
        "event_overtakes_its_change",
        "scenarios::pubsub::a_message_waits_for_earlier_writes_and_is_not_dropped_silently",
    ),
    mutant(
        "former_primary_drops_events_silently",
        "scenarios::pubsub::a_message_waits_for_earlier_writes_and_is_not_dropped_silently",
    ),
    mutant(
        "lost_events_are_not_noticed",
        "scenarios::pubsub::a_message_waits_for_earlier_writes_and_is_not_dropped_silently",
    ),
    mutant(
        "undone_script_keeps_its_events",
        "scenarios::pubsub::a_script_that_is_undone_and_runs_again_publishes_once",
    ),
    // X1 to X9: isolation
    mutant(
        "run_waits_for_locks",
        "scenarios::isolation::scripts_that_use_the_same_keys_in_opposite_orders_all_finish_soon",
    ),
    mutant("new_locks_pass_waiters", "scenarios::isolation::readers_do_not_starve_a_writer"),
    mutant("run_writes_to_the_store", "scenarios::isolation::no_history_violates_strict_serializability"),
    mutant(
        "retry_takes_no_locks_first",
        "scenarios::isolation::scripts_that_use_the_same_keys_in_opposite_orders_all_finish_soon",
    ),
    mutant(
        "locks_are_taken_in_any_order",
        "scenarios::isolation::scripts_that_use_the_same_keys_in_opposite_orders_all_finish_soon",
    ),
    mutant("failed_commit_is_ignored", "scenarios::commits::a_crash_during_a_move_never_loses_the_value"),
    mutant("partial_commit_is_retried", "scenarios::commits::a_crash_during_a_move_never_loses_the_value"),
    mutant("source_of_a_move_commits_at_once", "scenarios::commits::a_crash_during_a_move_never_loses_the_value"),
    mutant("repeated_commit_ignores_the_epoch", "scenarios::commits::a_crash_during_a_move_never_loses_the_value"),
    mutant("commit_is_sent_once", "scenarios::commits::a_commit_whose_stream_breaks_is_applied_once"),
    mutant(
        "written_attempt_ends_with_its_lease",
        "scenarios::commits::a_commit_that_arrives_after_its_lease_is_applied",
    ),
    mutant("begun_commit_is_aborted", "scenarios::commits::a_move_ends_although_its_client_has_left"),
    mutant(
        "aborted_attempt_is_committed",
        "task_resources::attempts::tests::an_attempt_is_either_aborted_or_committed",
    ),
    mutant(
        "owner_that_is_down_may_commit",
        "scenarios::commits::an_owner_that_was_declared_down_reports_no_false_success",
    ),
    mutant(
        "reads_are_not_prefetched",
        "scenarios::isolation::a_script_that_reads_1000_keys_over_slow_links_is_isolated",
    ),
    mutant(
        "prefetched_read_misses_a_write",
        "scenarios::isolation::a_script_that_reads_1000_keys_over_slow_links_is_isolated",
    ),
    mutant("owner_is_never_asked", "scenarios::commits::a_stalled_attempt_is_aborted_when_its_primary_asks"),
    mutant(
        "primary_freezes_before_it_has_a_write_quorum",
        "scenarios::planned_changes::writes_that_wait_for_a_returning_member_do_not_fail_in_its_handover",
    ),
    mutant(
        "handover_gives_up_on_a_late_replica",
        "scenarios::planned_changes::no_write_fails_in_a_handover_to_a_replica_that_is_a_second_late",
    ),
    mutant(
        "lost_keys_are_reported_twice",
        "scenarios::planned_changes::a_late_node_does_not_report_the_lost_keys_of_one_that_left_with_it",
    ),
    mutant(
        "successor_may_lack_a_commit",
        "scenarios::commits::a_restart_beside_a_link_that_has_just_broken_leaves_no_half_move",
    ),
    mutant(
        "commit_in_doubt_fails_after_a_handover",
        "scenarios::commits::a_restart_beside_a_link_that_has_just_broken_leaves_no_half_move",
    ),
    mutant(
        "handover_waits_for_a_dead_owner",
        "scenarios::commits::a_handover_does_not_wait_for_an_owner_that_has_crashed",
    ),
    mutant(
        "recipients_are_chosen_before_the_commit",
        "scenarios::commits::a_client_that_subscribes_before_the_commit_gets_the_scripts_message",
    ),
    mutant("script_runs_past_a_failed_write", "scenarios::isolation::a_long_script_ends_at_the_write_that_fails"),
    mutant(
        "command_overtakes_pending_deletions",
        "scenarios::isolation::a_script_sees_its_own_deletions_and_sends_them_together",
    ),
    mutant("calls_wait_in_queues", "scenarios::commits::a_commit_whose_stream_breaks_is_applied_once"),
    mutant(
        "call_overtakes_a_late_forward_of_its_connection",
        "scenarios::commits::a_write_that_has_timed_out_does_not_overwrite_the_next_command_of_its_connection",
    ),
    mutant("reads_ignore_locks", "scenarios::isolation::a_client_that_has_seen_one_write_of_a_script_sees_the_other"),
    mutant("script_of_one_partition_ignores_locks", "scenarios::isolation::no_history_violates_strict_serializability"),
    mutant("flush_ignores_locks", "scenarios::isolation::a_commit_does_not_bring_back_a_flushed_value"),
    mutant(
        "command_overtakes_a_waiter_of_its_connection",
        "scenarios::isolation::a_command_that_waits_for_a_lock_holds_up_its_own_connection_only",
    ),
    mutant(
        "commit_edits_an_entry_that_is_gone",
        "scenarios::isolation::a_key_that_expires_under_a_lock_is_committed_whole",
    ),
    mutant("lock_has_no_lease", "replica::tests::a_lock_ends_with_its_lease_unless_its_attempt_has_written"),
    mutant("owner_ignores_leases", "scenarios::isolation::a_script_that_has_lost_a_lock_begins_again"),
    mutant("late_reads_are_a_snapshot", "scenarios::isolation::a_script_that_has_lost_a_lock_begins_again"),
    mutant("run_goes_on_after_its_lease", "scenarios::isolation::a_script_that_has_lost_a_lock_begins_again"),
    mutant("handover_ignores_locks", "scenarios::isolation::a_handover_neither_splits_a_commit_nor_waits_for_a_lease"),
    mutant(
        "locks_are_taken_during_a_handover",
        "scenarios::isolation::a_handover_neither_splits_a_commit_nor_waits_for_a_lease",
    ),
    // F1: repeated commands
    mutant(
        "script_is_repeated_after_its_primary_died",
        "scenarios::transactions::a_script_is_not_repeated_after_its_primary_has_died",
    ),
    // F4: batches
    mutant(
        "half_executed_batch_is_unbatched_as_a_whole",
        "scenarios::batches::a_batch_that_meets_a_moving_partition_executes_each_command_once_and_in_order",
    ),
    mutant(
        "read_is_repeated_after_a_write_of_its_batch",
        "scenarios::batches::a_batch_whose_stream_breaks_repeats_only_reads_that_no_write_has_followed",
    ),
    mutant(
        "batch_overtakes_waiting_commands",
        "scenarios::batches::a_batch_waits_for_an_earlier_command_that_is_being_relayed",
    ),
    mutant(
        "batched_command_overtakes_the_primarys_queue",
        "scenarios::isolation::a_command_that_waits_for_a_lock_holds_up_its_own_connection_only",
    ),
    // M4: growth
    mutant(
        "large_values_are_written_without_waiting",
        "scenarios::transactions::scripts_that_create_large_values_wait_for_eviction",
    ),
    // M6: slow lane
    mutant(
        "slow_commands_never_wait",
        "scenarios::overload::a_busy_node_answers_quick_commands_and_refuses_old_slow_ones",
    ),
    mutant(
        "slow_pipeline_times_out",
        "scenarios::overload::a_pipeline_of_slow_commands_may_take_longer_than_the_timeout",
    ),
    mutant(
        "waiter_outlasts_its_client",
        "scenarios::overload::a_slow_write_starts_only_if_its_client_has_not_given_it_up",
    ),
    mutant(
        "unawaited_write_is_refused",
        "scenarios::overload::slow_writes_of_clients_that_leave_at_once_run_however_long_they_wait",
    ),
    mutant("writes_go_on_at_the_limit", "scenarios::long_values::at_the_limit_only_the_commands_that_store_wait"),
    mutant(
        "copies_are_not_claimed",
        "scenarios::long_values::a_write_whose_copies_do_not_fit_waits_without_any_effect",
    ),
    mutant(
        "input_leaves_no_room_for_its_copy",
        "scenarios::long_values::input_that_leaves_no_room_for_its_copy_is_refused_unless_it_has_one_value",
    ),
    mutant(
        "long_command_blocks_a_stream",
        "scenarios::long_values::a_single_value_without_room_yields_to_a_peers_stream",
    ),
    mutant("long_request_evicts_in_advance", "scenarios::long_values::a_long_request_evicts_only_for_what_it_adds"),
    mutant("slow_pipeline_keeps_its_place", "scenarios::overload::pipelines_of_slow_commands_take_turns"),
    mutant(
        "slow_tasks_run_all_at_once",
        "scenarios::overload::slow_tasks_take_turns_for_as_long_as_their_clients_wait",
    ),
    mutant(
        "slow_task_outlasts_its_client",
        "scenarios::overload::a_slow_task_does_not_start_after_its_client_has_given_up",
    ),
    mutant("listings_run_all_at_once", "scenarios::overload::a_node_lists_its_keys_for_one_client_at_a_time"),
    mutant(
        "late_slow_read_starts",
        "scenarios::overload::of_the_reads_that_a_client_has_given_up_in_the_socket_only_quick_ones_start",
    ),
    mutant("slow_tasks_wait_in_vain", "scenarios::overload::once_a_client_has_given_up_old_slow_tasks_are_refused"),
    // M7: room
    mutant(
        "repeated_forward_is_dropped_again",
        "scenarios::overload::the_long_writes_of_a_primarys_own_clients_do_not_starve_a_forwarded_one",
    ),
    mutant(
        "costly_replies_ignore_a_full_room",
        "scenarios::overload::in_a_full_room_costly_commands_run_until_one_has_a_long_reply",
    ),
    mutant(
        "unread_replies_exceed_the_room",
        "scenarios::overload::without_room_a_primary_buffers_one_reply_at_a_time_for_a_client_of_another_node",
    ),
    mutant(
        "long_forward_waits_without_room",
        "scenarios::overload::without_room_a_long_write_waits_on_the_node_of_its_client",
    ),
    mutant(
        "skipped_forward_is_not_returned",
        "scenarios::overload::a_long_write_that_does_not_fit_into_its_primary_is_skipped_and_repeated",
    ),
    mutant(
        "long_source_makes_a_request_long",
        "scenarios::overload::no_command_overtakes_a_request_that_is_longer_than_its_command",
    ),
    mutant(
        "refused_element_is_put_back_once",
        "scenarios::long_values::a_moved_element_is_put_back_however_long_both_keys_refuse_it",
    ),
    mutant(
        "round_goes_on_after_a_long_command",
        "scenarios::overload::no_step_of_a_command_without_isolation_overtakes_a_long_one",
    ),
    mutant(
        "task_allocates_its_heap_unreserved",
        "scenarios::transactions::a_script_on_the_node_of_its_client_reserves_a_large_heap_before_it_allocates",
    ),
    mutant(
        "long_forward_keeps_its_copy",
        "scenarios::overload::a_long_write_whose_copy_was_shed_gets_its_reply_or_is_refused",
    ),
    mutant(
        "transaction_without_room_runs_in_part",
        "scenarios::long_values::a_transaction_with_short_arguments_stays_atomic_while_a_step_lacks_memory",
    ),
    mutant(
        "tasks_claim_nothing",
        "scenarios::long_values::a_command_waits_for_the_copies_that_it_makes_on_the_node_of_its_client",
    ),
    mutant(
        "costly_command_runs_without_room",
        "scenarios::transactions::commands_that_copy_a_long_reply_wait_while_their_primary_has_no_room",
    ),
    mutant(
        "script_heap_ignores_the_room",
        "scenarios::transactions::a_script_that_outgrows_the_room_is_undone_and_waits_while_small_scripts_run",
    ),
    // M5: memory of tasks
    mutant(
        "reads_are_not_reserved",
        "scenarios::transactions::scripts_and_transactions_that_read_many_keys_take_turns",
    ),
    mutant(
        "listed_keys_are_not_reserved",
        "scenarios::transactions::long_lists_of_keys_are_collected_one_after_another",
    ),
    mutant("large_values_take_no_turn", "scenarios::transactions::large_unions_run_through_one_node_at_a_time"),
    // R: refills
    mutant("miss_is_answered_before_a_copy_knows_of_it", "scenarios::refills::a_new_primary_knows_who_renews_a_value"),
    mutant(
        "repeated_read_counts_as_another_reader",
        "scenarios::refills::a_reader_whose_answer_is_lost_still_renews_the_value",
    ),
    mutant("deletion_is_answered_before_a_copy_knows_of_it", "scenarios::refills::a_new_primary_knows_of_a_deletion"),
    mutant("fill_with_an_old_token_is_accepted", "scenarios::refills::a_new_primary_refuses_a_fill_that_was_overtaken"),
    mutant(
        "renewal_forgets_when_the_fill_began",
        "scenarios::refills::a_renewed_token_outlives_its_primary_but_not_the_invalidation_of_its_tag",
    ),
    mutant(
        "swept_tag_invalidations_are_forgotten",
        "scenarios::refills::a_renewed_token_outlives_its_primary_but_not_the_invalidation_of_its_tag",
    ),
    // C3: commands with several keys
    mutant(
        "copy_gets_a_part_of_a_transaction",
        "scenarios::transactions::a_replica_that_takes_over_has_all_of_a_transaction_or_nothing",
    ),
    mutant(
        "promoted_replica_splits_a_transaction",
        "scenarios::transactions::a_promoted_replica_passes_on_all_of_a_transaction_or_nothing",
    ),
    mutant(
        "copy_gets_a_part_of_a_command",
        "scenarios::transactions::a_replica_that_takes_over_has_a_moved_member_in_one_of_the_sets",
    ),
    mutant(
        "transaction_is_answered_before_a_copy_has_it",
        "scenarios::transactions::an_answered_transaction_survives_its_primary",
    ),
    mutant(
        "transaction_ignores_changes_of_watched_keys",
        "scenarios::transactions::a_transaction_does_nothing_once_a_watched_key_has_changed",
    ),
    mutant("each_member_allows_all_fills", "scenarios::refills::only_so_many_readers_renew_values_at_once"),
    mutant("invalidation_ends_later_values_too", no_acknowledged_write_lost::NAME),
    mutant("invalidated_tags_end_nothing", no_stale_read::NAME),
    mutant(
        "snapshots_forget_old_invalidations",
        "scenarios::volumes::invalidated_keys_do_not_return_after_all_nodes_were_down",
    ),
    // W12, M1 to M3: much work for one partition, copy or client
    mutant("busy_partition_goes_first", "scenarios::load::a_busy_partition_delays_no_other"),
    mutant("writes_wait_for_copies_that_are_built", "scenarios::load::a_copy_that_is_built_slowly_delays_no_write"),
    mutant(
        "entries_are_evicted_faster_than_copies_confirm_it",
        "scenarios::load::small_entries_give_way_only_as_fast_as_copies_confirm_it",
    ),
    mutant(
        "each_partition_chooses_what_kind_of_entries_go",
        "scenarios::eviction::no_session_is_evicted_while_a_node_has_a_page",
    ),
    mutant("new_entries_are_evicted_like_others", "scenarios::eviction::a_new_lock_outlives_pages_that_were_read"),
    mutant(
        "new_primary_starts_without_use_counts",
        "scenarios::eviction::entries_that_were_read_before_a_roll_outlive_a_scan_after_it",
    ),
    mutant("long_replies_are_pushed", memory_and_queues_are_bounded::NAME),
    mutant("values_grow_without_a_limit", "scenarios::load::no_value_grows_beyond_its_limit"),
    mutant(
        "scan_looks_at_as_many_entries_as_a_client_says",
        "scenarios::load::no_scan_looks_at_all_entries_of_a_partition_at_once",
    ),
    // V, T3: a cluster comes back after losses
    mutant(
        "down_member_waits_for_a_joiner",
        "control::tests::guards::a_member_that_is_down_restarts_without_a_new_node_only_if_all_others_have_ended",
    ),
    mutant(
        "joiner_waits_for_exited_stand_ins",
        "control::tests::guards::a_joining_member_gives_up_only_if_nobody_is_left_to_admit_it",
    ),
    mutant("either_of_two_voters_is_a_quorum", "scenarios::pairs::a_split_at_any_moment_of_a_join_leaves_one_side"),
    mutant("missing_partner_keeps_its_vote", "scenarios::pairs::a_node_goes_on_while_its_partner_restarts"),
    mutant(
        "unfinished_copy_replaces_the_last_snapshot",
        "scenarios::volumes::the_last_holder_keeps_its_snapshot_beside_a_copy_that_was_never_finished",
    ),
    mutant("single_node_needs_its_arbiter", "scenarios::pairs::a_single_node_goes_on_without_its_arbiter"),
    mutant(
        "who_is_down_keeps_its_vote",
        "scenarios::losses::nodes_are_lost_one_after_the_other_and_then_another_one_restarts",
    ),
    mutant("half_of_the_members_go_on", "scenarios::losses::two_of_four_members_do_not_give_up_on_a_silent_voter"),
    mutant(
        "absent_nodes_are_not_counted",
        "scenarios::losses::a_cluster_starts_with_whom_it_has_and_the_others_join_later",
    ),
    mutant(
        "two_clusters_start_with_the_same_member",
        "topology::voter::tests::a_founder_ignores_a_competing_cluster_until_the_first_proposal_has_timed_out",
    ),
    mutant(
        "older_cluster_gives_way",
        "scenarios::losses::two_clusters_become_one_with_the_keys_of_the_node_that_ran_on",
    ),
    mutant("cluster_closes_during_a_script", "scenarios::late_pods::a_cache_stops_between_two_scripts"),
    mutant("script_begins_while_the_cluster_closes", "scenarios::late_pods::a_cache_stops_between_two_scripts"),
    mutant("members_leave_during_a_script", "scenarios::late_pods::a_cache_stops_between_two_scripts"),
    mutant(
        "exit_that_ends_the_quorum_leaves_the_cluster_open",
        "scenarios::late_pods::the_node_whose_exit_ends_the_quorum_saves_its_keys",
    ),
    mutant(
        "who_leaves_a_closed_cluster_loses_its_marks",
        "scenarios::volumes::a_lost_volume_loses_nothing_after_a_shutdown_of_all_nodes",
    ),
    mutant(
        "survivor_is_never_outdated",
        "scenarios::losses::a_deleted_key_does_not_return_with_a_node_that_was_cut_off",
    ),
    mutant(
        "contact_is_proven_by_heartbeats",
        "scenarios::losses::a_deleted_key_does_not_return_with_a_node_that_was_cut_off",
    ),
    mutant(
        "quorum_of_one_is_raised_without_all_voters",
        "scenarios::losses::the_quorum_is_not_raised_without_a_voter_that_may_run",
    ),
    mutant(
        "rejoined_voter_is_not_recognized",
        "scenarios::voters::the_quorum_rises_although_a_rejoining_voter_misses_the_first_proposal",
    ),
    mutant(
        "quorum_waits_for_the_volume_of_a_split",
        "scenarios::volumes::a_third_node_joins_although_its_volume_has_the_other_side_of_a_split",
    ),
    mutant(
        "last_member_leaves_with_the_only_copies",
        "scenarios::planned_changes::a_member_that_departs_stays_while_the_other_one_restarts",
    ),
    // W: writes and replication
    mutant("write_is_acknowledged_before_replication", no_acknowledged_write_lost::NAME),
    mutant("incomplete_copies_count_for_the_write_quorum", no_acknowledged_write_lost::NAME),
    mutant(
        "confirmation_of_a_removed_copy_counts",
        "scenarios::failures::a_late_confirmation_of_a_removed_copy_does_not_count_for_the_new_one",
    ),
    mutant("silent_copies_are_not_waited_for", no_acknowledged_write_lost::NAME),
    mutant("incomplete_copy_is_promoted", no_acknowledged_write_lost::NAME),
    mutant(
        "complete_copy_out_of_sync_is_not_promoted",
        "scenarios::failures::a_copy_that_its_primary_could_not_reach_is_promoted_if_it_has_every_acknowledged_write",
    ),
    mutant(
        "copy_stays_eligible_after_writes_without_it",
        "scenarios::failures::a_copy_is_not_promoted_once_writes_are_acknowledged_without_it",
    ),
    mutant(
        "isolated_primary_gives_up_its_copies",
        "replica::tests::a_primary_that_is_cut_off_blames_no_replica_for_the_silence",
    ),
    mutant("late_sync_claim_is_accepted", no_acknowledged_write_lost::NAME),
    mutant("gap_in_the_log_is_ignored", copies_are_equal::NAME),
    mutant("removals_are_not_replicated", no_stale_read::NAME),
    mutant("copies_keep_the_entries_of_a_map_that_was_emptied", copies_are_equal::NAME),
    mutant("removal_of_nothing_is_not_replicated", no_acknowledged_write_lost::NAME),
    mutant("time_to_live_uses_the_wall_clock", no_stale_read::NAME),
    mutant("log_is_never_trimmed", memory_and_queues_are_bounded::NAME),
    mutant("nothing_is_evicted", memory_and_queues_are_bounded::NAME),
    // W7, T2: leases and moves of primaries
    mutant("fast_path_ignores_the_read_quorum", monotonic_reads::NAME),
    mutant("lease_is_ignored", no_stale_read::NAME),
    mutant(
        "new_primary_does_not_wait_for_the_old_lease",
        "tests::coordinator::a_voter_confirms_the_exclusion_of_a_member_only_after_its_lease",
    ),
    mutant(
        "environments_are_mixed",
        "scenarios::failures::a_member_that_is_cut_off_while_the_environment_changes_answers_no_stale_read",
    ),
    mutant(
        "longer_wait_of_a_new_member_is_ignored",
        "scenarios::planned_changes::the_first_node_with_a_slower_environment_makes_no_command_fail",
    ),
    mutant("former_primary_goes_on", former_primary_is_silent::NAME),
    mutant("removed_member_still_answers", former_primary_is_silent::NAME),
    mutant(
        "former_primary_is_not_waited_for",
        "scenarios::planned_changes::a_new_primary_waits_for_a_former_one_that_learns_late_of_the_move",
    ),
    mutant(
        "departing_member_does_not_wait_for_its_copies",
        "topology::next_topology::tests::a_leaving_member_is_drained_only_after_its_handover",
    ),
    mutant("partition_is_handed_to_an_incomplete_copy", planned_changes_hide_no_key::NAME),
    // T: the topology
    mutant("member_without_a_vote_counts_itself", "scenarios::voters::a_member_without_a_vote_does_not_count_itself"),
    mutant(
        "paused_half_outbids_the_half_that_served",
        "tests::quorums::a_member_that_decides_alone_first_learns_what_the_other_has_decided",
    ),
    mutant(
        "diverged_copy_counts_as_in_sync",
        "tests::quorums::a_member_whose_promotion_is_undone_discards_its_entries",
    ),
    mutant(
        "nobody_stands_in_for_voters_that_know_more",
        "control::tests::guards::a_non_voter_stands_in_for_voters_that_have_saved_a_higher_topology",
    ),
    mutant(
        "nobody_stands_in_for_lost_voters",
        "scenarios::voters::the_others_keep_the_cluster_when_all_voters_restart_at_once",
    ),
    mutant(
        "only_one_release_in_a_cluster",
        "scenarios::planned_changes::a_newer_protocol_is_used_when_the_last_member_speaks_it_and_a_rollback_ends_that",
    ),
    mutant(
        "refused_node_starts_a_cluster",
        "scenarios::planned_changes::a_node_that_its_peer_refuses_starts_no_second_cluster",
    ),
    mutant(
        "newest_protocol_of_any_member_is_used",
        "scenarios::planned_changes::a_newer_protocol_is_used_when_the_last_member_speaks_it_and_a_rollback_ends_that",
    ),
    mutant("heartbeats_wait_behind_data", "scenarios::load::large_values_on_their_way_delay_no_lease"),
    mutant("member_quorum_is_off_by_one", former_primary_is_silent::NAME),
    mutant("promoted_copy_keeps_the_epoch", one_primary_per_epoch::NAME),
    mutant("restarted_voter_votes", one_topology::NAME),
    mutant("missed_topology_is_not_sent_again", one_topology::NAME),
    mutant("lost_copies_are_not_replaced", copies_are_restored::NAME),
    // Q1, F: reading and forwarding
    mutant(
        "read_quorum_is_ignored",
        "tests::quorums::a_read_that_asks_copies_is_not_answered_with_what_a_copy_lacks_that_may_be_promoted",
    ),
    mutant(
        "read_returns_a_value_that_may_be_lost",
        "tests::quorums::a_read_that_asks_copies_is_not_answered_with_what_a_copy_lacks_that_may_be_promoted",
    ),
    mutant("write_with_unknown_outcome_is_retried", linearizable::NAME),
    mutant("read_is_repeated_after_a_later_write", linearizable::NAME),
    mutant(
        "held_read_is_repeated_after_a_later_read",
        "tests::forwards::a_held_read_is_not_repeated_once_a_later_read_is_answered",
    ),
    mutant(
        "overtaken_confirmation_counts",
        "replica::tests::a_late_confirmation_from_its_build_does_not_demote_a_complete_copy",
    ),
    mutant(
        "stream_starts_before_the_log",
        "replica::tests::a_late_report_of_a_gap_does_not_make_the_primary_send_forever",
    ),
    mutant(
        "replica_keeps_the_last_changes",
        "replica::tests::replicas_drop_a_change_that_all_have_without_waiting_for_the_next",
    ),
    mutant("former_primaries_wait_for_each_other", "tests::forwards::two_former_primaries_do_not_wait_for_each_other"),
    mutant("returned_commands_wait_behind_later_ones", planned_changes_refuse_nothing::NAME),
    mutant("lost_replies_are_not_noticed", planned_changes_refuse_nothing::NAME),
    mutant("numbers_of_forwards_are_reused", no_foreign_value::NAME),
    mutant("maps_share_their_keys", no_foreign_value::NAME),
    // L1, L2: leaving
    mutant(
        "restart_ignores_the_read_quorum",
        "scenarios::planned_changes::a_restart_leaves_enough_copies_for_either_quorum",
    ),
    mutant(
        "leaving_member_counts_while_another_is_away",
        "scenarios::planned_changes::a_member_that_leaves_while_another_is_away_hands_over_its_only_copies",
    ),
    mutant(
        "leaving_node_is_a_founder",
        "control::tests::guards::a_cluster_starts_without_some_peers_only_with_a_quorum_that_is_a_majority",
    ),
    mutant(
        "leaving_founder_ignores_its_cluster",
        "control::tests::guards::a_leaving_founder_waits_for_its_cluster_unless_it_has_announced_its_exit",
    ),
    mutant(
        "founder_exits_before_the_commit",
        "control::tests::guards::a_leaving_founder_waits_for_its_cluster_unless_it_has_announced_its_exit",
    ),
    mutant(
        "exiting_node_accepts_its_first_topology",
        "control::tests::guards::a_leaving_founder_waits_for_its_cluster_unless_it_has_announced_its_exit",
    ),
    // S1, S2: volumes
    mutant("checksum_of_snapshots_is_ignored", "scenarios::volumes::damaged_parts_of_a_snapshot_are_not_served"),
    mutant(
        "snapshot_that_changed_counts_as_exact",
        "scenarios::volumes::copies_that_were_written_while_they_changed_become_equal",
    ),
    mutant(
        "partly_loaded_snapshot_counts_as_exact",
        "scenarios::volumes::a_node_that_restarts_with_less_memory_loads_what_fits_and_its_copies_become_equal",
    ),
    mutant("half_a_collection_is_loaded", "scenarios::volumes::a_collection_is_loaded_completely_or_not_at_all"),
    mutant(
        "periodic_snapshot_counts_as_final",
        "scenarios::volumes::periodic_snapshots_are_restored_after_a_crash_only_if_losses_are_allowed",
    ),
    mutant(
        "keys_that_the_primary_lacks_are_kept",
        "scenarios::volumes::a_returning_node_does_not_bring_deleted_keys_back",
    ),
    mutant(
        "topology_is_confirmed_before_it_is_on_disk",
        "scenarios::volumes::keys_that_were_deleted_after_a_final_snapshot_stay_deleted",
    ),
    mutant(
        "outdated_final_snapshot_is_restored",
        "scenarios::volumes::keys_that_were_deleted_after_a_final_snapshot_stay_deleted",
    ),
    mutant(
        "complete_snapshot_is_reported_as_lossy",
        "scenarios::volumes::a_shutdown_during_a_restart_is_not_reported_as_lossy",
    ),
    mutant("oldest_snapshot_is_restored", "scenarios::volumes::the_newest_snapshot_is_restored_if_losses_are_allowed"),
    mutant(
        "partition_does_not_wait_for_its_last_copy",
        "scenarios::volumes::a_partition_waits_until_its_only_copy_has_restarted",
    ),
    // The protobuf codec
    mutant("codec_confirms_every_heartbeat", messages_arrive_unchanged::NAME),
    mutant("codec_drops_deadlines", messages_arrive_unchanged::NAME),
    // C: what clients see
    mutant("near_cache_survives_a_write_through_its_node", no_stale_read::NAME),
    mutant("near_cache_keeps_a_reply_from_before_a_write", no_stale_read::NAME),
    mutant("near_cache_ignores_its_ttl", no_stale_read::NAME),
    mutant("old_entries_survive_an_empty_start", no_stale_read::NAME),
    mutant(
        "member_without_a_lease_is_kept_while_it_answers_datagrams",
        "scenarios::failures::a_member_that_answers_only_datagrams_is_replaced",
    ),
    // T, W, F: orders of events that fewer than one in thousands of histories reaches, so unit tests arrange them
    mutant("promises_are_not_kept", "topology::voter::tests::a_proposal_below_a_promise_is_refused"),
    mutant(
        "highest_proposed_topology_is_ignored",
        "tests::coordinator::a_proposal_continues_the_highest_topology_that_a_voter_has_accepted",
    ),
    mutant("older_topology_is_applied", "topology::voter::tests::a_late_or_repeated_commit_is_ignored"),
    mutant(
        "counters_of_a_forgotten_majority_are_used_again",
        "tests::coordinator::a_survivor_skips_the_counters_that_a_lost_majority_may_have_used",
    ),
    mutant(
        "left_out_coordinator_never_judges",
        "tests::coordinator::an_excluded_coordinator_listens_once_more_and_then_declares_members_down",
    ),
    mutant("votes_move_at_once", "tests::coordinator::a_vote_moves_only_after_the_voters_were_unchanged_for_a_lease"),
    mutant(
        "late_hello_of_a_former_process_replaces_the_present_one",
        "tests::coordinator::a_late_hello_does_not_replace_a_member_that_sends_heartbeats",
    ),
    mutant("late_hello_replaces_a_member", "control::tests::the_late_hello_of_a_replaced_generation_is_ignored"),
    mutant(
        "member_that_never_ran_is_waited_for",
        "control::tests::a_member_that_never_ran_is_told_from_one_that_just_started",
    ),
    mutant(
        "old_verdict_removes_a_member_that_others_hear",
        "control::tests::an_old_verdict_does_not_remove_a_member_that_others_hear",
    ),
    mutant(
        "dead_joining_member_is_a_voter",
        "topology::next_topology::tests::a_member_that_dies_while_it_joins_is_removed",
    ),
    mutant(
        "answer_to_a_former_process_extends_the_lease",
        "control::heartbeats::tests::an_answer_to_another_process_has_no_time_here",
    ),
    mutant("late_topology_ends_a_handover", "replica::tests::what_was_handed_over_stays_at_rest"),
    mutant("slow_replica_gets_duplicates", "replica::tests::a_change_is_sent_again_only_if_the_replica_lacks_it"),
    mutant(
        "write_from_a_down_member_is_executed",
        "scenarios::late_pods::the_forwards_of_a_node_that_was_declared_down_overwrite_no_later_writes",
    ),
    mutant(
        "write_awaits_no_copy",
        "scenarios::late_pods::five_seconds_after_a_crash_a_write_waits_for_its_copy_unless_that_does_not_fit",
    ),
    mutant(
        "unused_copy_evicts",
        "scenarios::late_pods::a_write_quorum_evicts_only_for_writes_and_not_in_a_short_pause",
    ),
    mutant(
        "short_pause_evicts_for_the_write_quorum",
        "scenarios::late_pods::a_write_quorum_evicts_only_for_writes_and_not_in_a_short_pause",
    ),
    mutant(
        "last_versions_are_not_saved",
        "scenarios::late_pods::the_snapshot_of_an_earlier_stop_is_restored_only_if_it_missed_no_write",
    ),
    mutant(
        "live_entries_are_evicted_before_dead_ones",
        "scenarios::eviction::no_live_entry_is_evicted_while_dead_ones_hold_the_memory",
    ),
    mutant(
        "exiting_member_takes_partitions_again",
        "scenarios::planned_changes::a_node_whose_drain_is_cancelled_as_it_exits_gets_no_partitions_back",
    ),
    mutant(
        "forwards_wait_for_a_paused_member",
        "scenarios::late_pods::a_write_that_was_forwarded_to_a_paused_node_neither_delays_nor_overwrites_later_ones",
    ),
    mutant(
        "member_without_a_quorum_forwards_to_paused_peers",
        "scenarios::late_pods::a_node_whose_peers_are_all_paused_refuses_commands_and_executes_none_later",
    ),
    mutant(
        "handover_gives_up_on_a_paused_member",
        "scenarios::late_pods::leaving_nodes_wait_for_a_paused_node_that_can_take_their_keys",
    ),
    mutant(
        "sessions_are_evicted_for_a_write_quorum",
        "scenarios::late_pods::writes_are_refused_before_sessions_are_evicted_for_a_write_quorum",
    ),
    mutant(
        "outdated_entries_displace_live_ones",
        "scenarios::late_pods::the_outdated_entries_of_a_paused_node_displace_no_live_ones",
    ),
    mutant(
        "surge_node_takes_its_share",
        "scenarios::late_pods::a_roll_of_a_full_cache_evicts_nothing_with_a_surge_node",
    ),
    mutant(
        "arbiter_counts_as_a_holder",
        "scenarios::arbiters::a_pair_survives_each_crash_and_its_arbiter_gets_no_copy",
    ),
    mutant("arbiter_keeps_the_cluster_open", "scenarios::arbiters::a_pair_closes_although_its_arbiter_stays"),
    mutant(
        "arbiter_knows_only_its_own_volume",
        "scenarios::arbiters::an_arbiter_without_a_volume_waits_for_the_volume_that_has_the_last_writes",
    ),
    mutant("rebalancing_evicts_at_once", "scenarios::late_pods::a_change_of_zone_evicts_only_pages_after_repair_after"),
    mutant(
        "drain_ignores_the_sizes_of_partitions",
        "topology::next_topology::tests::a_drain_builds_its_copies_where_they_fit",
    ),
    mutant(
        "drain_evicts_for_a_large_partition",
        "scenarios::late_pods::a_drain_waits_if_a_large_partition_fits_nowhere",
    ),
    mutant(
        "abandoned_member_saves_nothing",
        "scenarios::late_pods::last_holders_that_were_paused_while_the_others_stopped_save_their_entries",
    ),
    mutant(
        "drain_evicts_for_a_missing_member",
        "scenarios::late_pods::a_drain_evicts_nothing_while_another_node_is_missing",
    ),
    mutant(
        "handover_gives_up_without_a_quorum",
        "scenarios::late_pods::a_node_with_last_copies_waits_for_a_paused_node_although_the_quorum_is_lost",
    ),
    mutant(
        "founders_are_never_outdated",
        "scenarios::late_pods::the_snapshot_of_a_node_that_was_cut_off_is_not_served_without_a_witness",
    ),
    mutant(
        "scale_up_needs_no_former_majority",
        "scenarios::late_pods::a_scale_up_starts_no_second_cluster_however_long_the_former_members_are_silent",
    ),
    mutant(
        "added_nodes_start_a_cluster",
        "scenarios::late_pods::added_nodes_start_no_cluster_while_the_first_ones_are_paused",
    ),
    mutant(
        "evictions_make_room_for_more_copies",
        "scenarios::late_pods::sessions_are_never_evicted_for_a_higher_factor",
    ),
    mutant(
        "member_exits_before_its_peers_know",
        "tests::coordinator::a_leaving_coordinator_stays_until_another_member_has_its_last_commit",
    ),
    mutant(
        "silent_stream_waits_for_its_timeout",
        "scenarios::planned_changes::a_leaving_member_does_not_wait_for_the_timeout_of_a_silent_stream",
    ),
    mutant(
        "relayed_heartbeats_hide_a_silent_stream",
        "scenarios::planned_changes::a_leaving_member_does_not_wait_for_the_timeout_of_a_silent_stream",
    ),
    mutant("single_offer_closes_streams", "scenarios::failures::a_paused_member_keeps_its_streams"),
    mutant(
        "member_exits_with_unanswered_forwards",
        "scenarios::planned_changes::no_write_fails_when_its_former_primary_exits_at_once",
    ),
    mutant(
        "copy_is_in_sync_before_a_repeated_first_chunk",
        "replica::tests::a_copy_is_not_in_sync_while_a_repeated_first_chunk_may_empty_it",
    ),
    mutant(
        "copy_is_in_sync_before_everything_is_confirmed",
        "replica::tests::a_copy_is_reported_in_sync_only_when_it_has_every_entry",
    ),
    mutant(
        "replica_chases_a_hot_key",
        "scenarios::load::a_replica_gets_in_sync_although_its_partition_is_written_in_each_round_trip",
    ),
    mutant(
        "mark_is_claimed_before_the_earlier_writes_arrive",
        "replica::tests::a_replica_that_is_close_behind_delays_writes_and_gets_its_mark_when_it_has_all",
    ),
    mutant("build_restarts_at_an_undone_change", "replica::tests::a_build_does_not_restart_at_a_change_that_is_undone"),
    mutant("eligible_copy_is_emptied", "replica::tests::a_copy_that_may_be_promoted_is_not_emptied_to_be_rebuilt"),
    mutant(
        "incomplete_copy_keeps_its_version_when_promoted",
        "replica::tests::a_primary_whose_entries_are_of_more_than_one_moment_is_at_no_version_of_another_member",
    ),
    mutant(
        "pipeline_does_not_wait_when_the_topology_changes",
        "requests::awaited::tests::after_a_topology_change_a_command_waits_for_all_earlier_ones_of_its_partition",
    ),
    mutant(
        "later_forward_overtakes_a_returned_one",
        "tests::forwards::a_command_does_not_overtake_an_earlier_one_that_is_on_its_way_back",
    ),
    mutant(
        "fencing_tokens_are_ignored",
        "tests::forwards::a_relayed_write_that_was_given_up_does_not_overwrite_a_later_one",
    ),
    mutant(
        "later_request_overtakes_a_relayed_one",
        "tests::forwards::a_command_waits_for_a_relayed_one_although_the_relay_has_become_the_primary",
    ),
    mutant(
        "error_follows_the_first_piece_of_a_reply",
        "tests::forwards::a_reply_that_is_dropped_after_its_first_piece_is_reported_as_lost",
    ),
];

/// Mutants that disable one of two safeguards, each with the safeguard that remains. They are only played if `ONLY`
/// names them.
pub(crate) const REDUNDANT: &[(Mutant, &str)] = &[
    (
        mutant(
            "forward_is_executed_after_a_pause",
            "scenarios::late_pods::a_write_that_was_forwarded_to_a_paused_node_neither_delays_nor_overwrites_later_ones",
        ),
        "the member passes the write on while it is down, and the new primary refuses it",
    ),
    (
        mutant(
            "queued_write_outlasts_a_rejoin",
            "scenarios::late_pods::the_writes_of_a_node_that_was_declared_down_overwrite_no_later_ones",
        ),
        "the member forwards its queue as soon as it learns that it is down, and the primaries refuse it",
    ),
    (
        mutant(
            "victims_come_from_the_partition_that_is_written",
            "scenarios::load::a_hash_tag_that_fills_all_nodes_makes_room_for_keys_that_are_used_more",
        ),
        "each tick also evicts from all partitions, which is enough at the scenario's rate of writes",
    ),
    (
        mutant("sync_claim_of_an_older_epoch_is_accepted", no_acknowledged_write_lost::NAME),
        "a claim also has the number of the copy's build, and is soon forgotten",
    ),
    (
        mutant("primary_ignores_the_epoch_of_confirmations", no_acknowledged_write_lost::NAME),
        "a confirmation has a version, which the primary looks up in its own log",
    ),
    (
        mutant("entries_survive_the_start_of_a_sync", copies_are_equal::NAME),
        "copies are compared by digest, and rebuilt where they differ",
    ),
    (
        mutant("isolated_coordinator_removes_members_at_once", no_acknowledged_write_lost::NAME),
        "no member is declared down that was heard within the suspicion time",
    ),
    (
        mutant(
            "snapshot_of_another_cluster_is_restored",
            "scenarios::volumes::the_snapshot_of_another_cluster_is_not_served",
        ),
        "entries of another cluster are dropped when a topology arrives",
    ),
    (
        mutant(
            "last_member_cannot_depart",
            "scenarios::planned_changes::a_departing_node_can_leave_after_its_only_peer_crashed",
        ),
        "a member that leaves waits for no topology if no other one runs",
    ),
];
