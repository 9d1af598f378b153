"""Safeguards of the snapshot folder: order and fsync, publishing, verification, retention."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

DURABLE, TREE = "storage/disk/durable.py", "storage/disk/tree.py"
STORE = "storage/base/store.py"
BASE_ROOT = "storage/base/root.py"
ROOT = "storage/folder/root.py"
PART = "storage/parts/part.py"
LOG = "storage/parts/log.py"
DRAFT = "storage/folder/draft.py"
MANIFEST = "storage/format/manifest.py"
LINEAGE = "storage/format/lineage.py"
ENCODING = "participants/data_plane/encoding.py"
SHARED_LOG = "storage/parts/shared_log.py"
OF_SHARED_LOG = "tests/unit/storage/parts/test_shared_log.py"
OF_ROW_LOG = "tests/unit/participants/data_plane/test_log_plane.py"
OF_ROWS = "tests/unit/participants/data_plane/test_sharing.py"
OF_FOLDER = "tests/unit/storage/folder/test_root_and_retention.py"
OF_STORE = "tests/unit/storage/test_every_store.py"
OF_PART = "tests/unit/storage/parts/test_part.py"
OF_LOG = "tests/unit/storage/parts/test_log.py"
OF_FREQUENT = "tests/unit/storage/folder/test_frequent_saves.py"
OF_DURABLE = "tests/unit/storage/disk/test_durable.py"
OF_SYSTEMS = "tests/unit/storage/folder/test_file_systems.py"
OF_CHOICE = "tests/unit/storage/format/test_selection.py"
OF_MANIFEST = "tests/unit/storage/format/test_manifest.py"
OF_PUBLISH = "tests/faults/test_publish_faults.py"
OF_ORDER = "tests/unit/storage/folder/test_order.py"
OF_LOSSES = "tests/unit/storage/folder/test_losses.py"
OF_ROOTS = "tests/security/test_roots.py"

# fmt: off
ROWS = (
    Safeguard(DURABLE, "try:\n            os.fsync(fd)", "try:\n            pass",
              "F1.1: each file is fsynced",
              f"{OF_FOLDER}::test_publishing_writes_and_fsyncs_in_a_crash_safe_order"),
    Safeguard(DURABLE, "as fd:\n        _fsync_entries(fd)", "as fd:\n        pass",
              "F1.2: each directory is fsynced",
              f"{OF_FOLDER}::test_publishing_writes_and_fsyncs_in_a_crash_safe_order"),
    Safeguard(DURABLE, "if error.errno in _NO_LOCKS:", "if False:",
              "F6.1: without locks, the error says what to mount",
              f"{OF_SYSTEMS}::test_without_locks_the_error_names_the_mount_options"),
    Safeguard(DURABLE, "if exists(target):", "if False:",
              "F1.3: a rename never overwrites, on any file system",
              f"{OF_DURABLE}::test_rename_never_replaces"),
    Safeguard(DURABLE, "DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW",
              "DIRECTORY = os.O_RDONLY | os.O_DIRECTORY",
              "F5.2: no link is followed below the root",
              f"{OF_DURABLE}::test_open_below_follows_no_link"),

    Safeguard(LOG, "self._segments = []", "[it._close() for it in self._segments]",
              "F6.10: no file is closed under a thread that writes it",
              f"{OF_LOG}::test_a_closed_log_keeps_its_file_open_until_a_write_has_ended"),
    Safeguard(BASE_ROOT, "            self.release()\n            raise", "            raise",
              "F6.1: a start that failed does not keep the root locked",
              "tests/unit/storage/folder/test_lock.py::"
              "test_a_failed_open_does_not_block_the_next_one"),
    Safeguard("quiesce/util/daemons.py", "daemon=True", "daemon=False",
              "F6.10: a hung disk does not prevent a process from exiting",
              "tests/unit/storage/folder/test_close.py::"
              "test_a_hanging_disk_does_not_keep_the_process_from_exiting"),
    Safeguard("quiesce/monitoring/watch.py", "self._last.join(HANGS_S)", "self._last.join()",
              "S6: the event loop never waits for a disk that hangs",
              "tests/unit/quiesce/monitoring/test_watch.py::"
              "test_a_disk_that_hangs_stops_neither_saves_nor_the_event_loop"),
    Safeguard(PART, "[*files, *folders]", "files",
              "F1.1: a part's writer fsyncs its own directories",
              f"{OF_PART}::test_a_writer_makes_its_part_durable_itself"),
    Safeguard(PART, "self.drop()  # a caller", "pass  # a caller",
              "F1.4: no part is finished after a failed fsync",
              f"{OF_PART}::test_a_part_is_not_finished_after_an_fsync_that_failed_meanwhile"),
    Safeguard("quiesce/monitoring/watch.py", 'b"\\n" + line if torn else line', "line",
              "S9: a torn line in the history does not affect other lines",
              "tests/unit/quiesce/monitoring/test_watch.py::test_a_history_line_truncated_by_a_power_cut_does_not_damage_other_lines"),
    Safeguard(LOG, "map(ne, known, map(versions.get, dirty_keys, repeat(_GONE)))",
              "(one is _UNKNOWN for one in known)",
              "F8.1: records that changed since the last snapshot are rewritten",
              f"{OF_LOG}::test_only_changed_records_are_written_and_all_records_are_read"),
    Safeguard(LOG, "self._mark(*self._at.pop(key), -1)", "self._at.pop(key)",
              "F8.2: a replaced record is no longer live",
              f"{OF_LOG}::test_only_changed_records_are_written_and_all_records_are_read"),
    Safeguard(LOG, "is_wasteful or segment.is_lost", "segment.is_lost",
              "F8.5: a segment of mostly dead records is compacted",
              f"{OF_LOG}::test_the_live_records_of_a_mostly_stale_segment_are_rewritten"),
    Safeguard(LOG, "records._versions or is_small", "True",
              "F8.7: the first save after a restore shares the restored segments",
              f"{OF_ROWS}::test_unchanged_rows_are_not_written_again_even_after_a_restore"),
    Safeguard("storage/folder/spare.py", "children == self.folders.get(folder)",
              "folder in self.folders",
              "F8.9: a reused directory is fsynced if it has changed",
              f"{OF_FREQUENT}::test_a_save_fsyncs_exactly_what_has_changed"),
    Safeguard(DRAFT, "def _fail_part(self, _: str)", "def _unused(self, _: str)",
              "F8.8: a precopy that fails does not fail the save",
              f"{OF_ROWS}::test_a_precopy_that_fails_does_not_fail_the_save"),
    Safeguard(ENCODING, "if not fits or chunk.id != saved.id:", "if False:",
              "F11.1: a chunk must match its id and its parent",
              f"{OF_ROWS}::test_a_chunk_whose_tokens_do_not_match_its_id_is_refused"),
    Safeguard(ENCODING, "if not 0 <= start < stop <= chunk.stop:", "if False:",
              "F11.2: a span lies within its chunk's sequence",
              f"{OF_ROWS}::test_invalid_columns_and_chunks_are_refused"),
    Safeguard(ENCODING, " or {0: zeros}", "",
              "F11.3: an array of zeros keeps its length",
              f"{OF_ROWS}::test_an_array_of_zeros_keeps_its_length"),
    Safeguard("participants/data_plane/memory.py", "entry, object()", "entry, 0",
              "F11.4: a row that changes after the precopy is written again",
              f"{OF_ROWS}::test_only_what_changes_after_the_precopy_is_written_in_the_pause"),

    Safeguard(SHARED_LOG, '[b"\\n%b', '[b"%b',
              "F12.1: a torn line does not swallow the next one",
              f"{OF_SHARED_LOG}::test_a_short_write_on_a_full_disk_harms_no_other_line"),
    Safeguard("participants/data_plane/row_index.py", "needed += line.sources", "pass",
              "F12.2: a row retains the lines that it is built from",
              f"{OF_ROW_LOG}::test_a_training_row_outlives_its_calls_and_its_snapshot"),
    Safeguard(SHARED_LOG, "data.startswith(self._last_nonce) and ", "",
              "F12.3: the reader notices that unsynced lines have disappeared",
              f"{OF_SHARED_LOG}::test_lines_that_disappear_after_they_were_read_hide_no_later_line"),
    Safeguard(SHARED_LOG, " and id_of(line) == line_id", "",
              "F12.5: a line is verified against the id that refers to it",
              f"{OF_SHARED_LOG}::test_a_damaged_line_is_never_content"),
    Safeguard("participants/data_plane/row_index.py", " or excess_bytes > 0", "",
              "F12.4: mostly dead segments are emptied",
              f"{OF_ROW_LOG}::test_space_follows_the_live_rows_while_a_long_rollout_plays"),
    Safeguard("participants/data_plane/records.py", " or self.has(positions_name(TRAIN))", "",
              "F12.6: a row log of schema version 2 is read",
              f"{OF_ROW_LOG}::test_a_log_of_schema_version_2_has_all_its_rows"),
    Safeguard("participants/controller/restoring.py", "ROWS_DAMAGED, counted=False", "ROWS_DAMAGED",
              "F13.2: damage does not count against a task",
              "tests/jobs/test_damaged_rows.py::"
              "test_a_restore_plays_only_the_damaged_rollouts_again"),
    Safeguard("participants/histories/archive.py", ".append if waits", ".append if False",
              "F13.3: a job's rollout waits for its archive line",
              "tests/unit/participants/histories/test_archive.py::"
              "test_a_waiting_archive_has_each_line_once_after_failed_syncs"),
    Safeguard("quiesce/run/results_file.py", "return damaged or failed", "return failed",
              "F13.4: only the samples that lack a line are played again",
              "tests/unit/quiesce/run/test_damaged_results.py::"
              "test_only_the_lines_that_a_hole_has_hit_are_played_again"),
    Safeguard("quiesce/run/results_file.py", "[] if _fails_checksum(line) else [line]", "[line]",
              "F13.4: a result that fails its checksum is played again",
              "tests/unit/quiesce/run/test_damaged_results.py::"
              "test_a_changed_digit_is_reported_and_played_again"),
    Safeguard("storage/disk/appender.py", "os.fsync(fd)", "pass",
              "F13.1: a line is stored only once it is synced",
              "tests/unit/storage/disk/test_line_file.py::"
              "test_a_flush_waits_until_the_disk_has_room"),

    Safeguard(PART, "digest.hexdigest() != entry.sha256", "False",
              "F2.3: digests are checked while reading",
              f"{OF_PART}::test_files_changed_after_verification_are_detected_when_read"),
    Safeguard(PART, "if error.errno in _BAD_FILE_ERRNOS:", "if True:",
              "F3.5: an error in the reading process does not reject a snapshot",
              f"{OF_FOLDER}::test_an_error_of_the_process_does_not_reject_a_snapshot"),

    Safeguard(DRAFT, "self._draft.fail(why)", "pass",
              "F1.4: a failed fsync ends its draft",
              f"{OF_PUBLISH}::test_a_failed_fsync_of_data_ends_the_draft"),

    Safeguard(STORE, "draft.check_files_match()", "pass",
              "F1.2: the files on disk are exactly the registered ones",
              f"{OF_FOLDER}::test_an_unregistered_file_fails_the_seal"),
    Safeguard(STORE, 'own.fail(f"sealing', '(lambda _: None)(f"sealing',
              "F1.4: a seal that failed is not tried again",
              f"{OF_PUBLISH}::test_a_failed_seal_is_not_tried_again"),
    Safeguard(DRAFT, "for folder in due", "for folder in ()",
              "F1.2: every directory is fsynced before the rename",
              f"{OF_FOLDER}::test_publishing_writes_and_fsyncs_in_a_crash_safe_order"),
    Safeguard(STORE, "if own.publishing is None:", "if True:",
              "S2: publishing again is the same rename",
              f"{OF_PUBLISH}::test_a_failed_fsync_of_the_parent_is_published_but_not_durable"),
    Safeguard(STORE, "await shield(own.publishing)", "await own.publishing",
              "S2: cancelling the caller does not affect the rename",
              f"{OF_FOLDER}::test_a_cancelled_save_leaves_the_thread_to_finish"),
    Safeguard(STORE, "if publication.durable:", "if True:",
              "F4.1: nothing is pruned for a snapshot that is not durable",
              f"{OF_PUBLISH}::test_a_failed_fsync_of_the_parent_is_published_but_not_durable"),
    Safeguard(STORE, "self._root.check(self._root.manifest(", "str((",
              "F4.1: pruning at startup requires an intact snapshot",
              f"{OF_ORDER}::test_nothing_is_pruned_if_the_newest_snapshot_is_damaged"),
    Safeguard(STORE, "self._root.delete_folder(snapshot, durably=True)", "self._root.delete_folder(snapshot)",
              "F4.2: the rename to trash is durable before files are deleted",
              f"{OF_FOLDER}::test_retention_goes_through_the_trash_durably"),
    Safeguard(STORE, "self._root.check(manifest)", "pass",
              "F3.2: every file is verified before anything is used",
              f"{OF_FOLDER}::test_if_every_snapshot_is_damaged_none_is_quarantined"),
    Safeguard("storage/folder/store.py", "await asyncio.wait(running, timeout=within_s)", "set(), set()",
              "F6.1: the root is unlocked only after every thread has ended",
              f"{OF_ORDER}::test_close_waits_for_a_running_thread"),

    Safeguard("storage/folder/draft.py", "if newest > draft.fence.incarnation:", "if False:",
              "F6.2: a superseded controller does not publish",
              f"{OF_FOLDER}::test_an_old_controller_does_not_publish_after_a_new_one_started"),
    Safeguard("storage/folder/draft.py", "if self._claim(draft):", "if True:",
              "F1.6: a draft counts as unpublished only once it is claimed",
              f"{OF_PUBLISH}::test_a_rename_that_lands_late_is_seen"),
    Safeguard("storage/folder/draft.py", "== draft.digest", "!= None",
              "F1.6: a snapshot counts as published only if its manifest is ours",
              f"{OF_PUBLISH}::test_a_name_that_is_taken_is_left_alone"),
    Safeguard("storage/folder/draft.py", "self.off_loop(self._make_durable, draft)",
              "self.off_loop(lambda _: True, draft)",
              "F1.3: a snapshot is durable only after the root is fsynced",
              f"{OF_FOLDER}::test_publishing_writes_and_fsyncs_in_a_crash_safe_order"),

    Safeguard(ROOT, "durable.fsync_directory(self._lineage)", "pass",
              "F6.3: an incarnation and its starting snapshot are recorded durably",
              f"{OF_ORDER}::test_the_lineage_records_of_a_start_are_durable"),
    Safeguard(ROOT, "1 + max(begun, found)", "1 + begun",
              "F6.2: no incarnation number is assigned twice",
              f"{OF_FOLDER}::test_a_root_that_lost_its_lineage_never_reuses_an_incarnation"),
    Safeguard(BASE_ROOT, "except BaseException:\n            self.release()",
              "except BaseException:\n            pass",
              "F6.1: a failed open releases its lock",
              f"{OF_STORE}::test_take_over_is_refused_if_another_controller_has_started_since"),

    Safeguard("quiesce/servers/hold/gate.py",
              "if not names.is_draft_of(message.fence, message.folder):", "if False:",
              "F5.4: a server writes into the folder of its own attempt",
              f"{OF_ROOTS}::test_a_server_only_writes_into_the_folder_of_the_current_save"),
    Safeguard("quiesce/servers/hold/writing.py", "if target.sealed:", "if False:",
              "F5.4: a server never writes into a sealed snapshot",
              f"{OF_ROOTS}::test_a_server_only_writes_into_the_folder_of_the_current_save"),
    Safeguard("storage/base/store.py", "if self._closed:", "if False:",
              "F5.4: nothing goes into a snapshot after its seal",
              f"{OF_STORE}::test_a_part_cannot_be_added_after_the_seal"),
    Safeguard("storage/base/store.py", "if self._writing:", "if False:",
              "F5.4: a part that is still being written stops the seal",
              f"{OF_STORE}::test_a_part_that_is_still_being_written_fails_the_seal"),

    Safeguard(ROOT, "for why in filter(None, warnings):", "for why in warnings[:-1]:",
              "F7.6: startup warns if other users can write to the root",
              f"{OF_ROOTS}::test_a_world_writable_root_is_used_with_a_warning"),
    Safeguard("storage/folder/access.py", "if mode is not None and not mode & stat.S_ISVTX:",
              "if False:",
              "F7.6: startup warns if other users can replace the root",
              f"{OF_ROOTS}::test_a_world_writable_parent_without_the_sticky_bit_causes_a_warning"),

    Safeguard(TREE, "os.open(name, durable.DIRECTORY, dir_fd=fd)", "os.open(child, os.O_DIRECTORY)",
              "F5.2: a symlink that replaces a folder is not followed",
              f"{OF_PART}::test_adopting_touches_nothing_behind_a_link_that_took_a_folders_place"),
    Safeguard(TREE, "_below(child, child_fd, levels - 1,",
              "_below(child, child_fd, levels,",
              "F3.1: excessive folder nesting counts as snapshot damage, not as a bug",
              f"{OF_ROOTS}::test_deeply_nested_folders_invalidate_one_snapshot_but_do_not_block_startup"),
    Safeguard(ROOT, "if not _UUID.fullmatch(identity.root):", "if False:",
              "F3.2: a root's id is validated before it can reach a terminal",
              f"{OF_ROOTS}::test_escape_sequences_in_the_lock_and_root_files_do_not_reach_error_messages"),
    Safeguard("quiesce/monitoring/history.py", "first_byte = max(0, end - 2 * LIMIT_BYTES)", "first_byte = 0",
              "S9: the history's read limit matches its write limit",
              f"{OF_ROOTS}::test_only_the_tail_of_an_oversized_history_file_is_read"),
    Safeguard("storage/bucket/requests.py", "if len(data) > limit_bytes:", "if False:",
              "F3.2: an object is read only up to its size limit",
              f"{OF_ROOTS}::test_an_oversized_bucket_object_is_not_read_in_full"),

    Safeguard("storage/format/manifest.py", "if manifest.fence.root != root:", "if False:",
              "F3.1: a snapshot of another root is refused",
              f"{OF_FOLDER}::test_a_snapshot_of_another_root_is_refused"),

    Safeguard(MANIFEST, "hmac.compare_digest(digest[1], _digest(body, k).encode())",
              "True",
              "F3.2: with a key only signed snapshots are read",
              f"{OF_MANIFEST}::test_a_signature_needs_the_right_key"),
    Safeguard(MANIFEST, "strict_loads(_authenticated(data, key))",
              "strict_loads(data) and strict_loads(_authenticated(data, key))",
              "F3.2: with a key only signed bytes are parsed",
              f"{OF_MANIFEST}::test_with_a_key_only_signed_bytes_are_parsed"),
    Safeguard(MANIFEST, "if not is_exact:", "if False:",
              "F3.4: a manifest is read byte for byte",
              f"{OF_MANIFEST}::test_bad_manifests_are_refused"),

    Safeguard(LINEAGE, "if limit is None or order <= limit", "",
              "F6.4: snapshots taken after the restored one are not eligible",
              f"{OF_CHOICE}::test_a_late_snapshot_of_an_old_controller_is_not_eligible"),
    Safeguard(LINEAGE, "if fence.incarnation != incarnation:", "if False:",
              "F6.6: a controller that started in the meantime is not superseded",
              f"{OF_STORE}::test_take_over_is_refused_if_another_controller_has_started_since"),
    Safeguard(LINEAGE, "if any(order > (fence.incarnation, fence.sequence) for order in done):",
              "if False:",
              "R8: a restore is taken over once",
              f"{OF_STORE}::test_only_one_process_can_take_over_a_restore"),

    Safeguard("storage/format/lineage.py", "if newest_durable not in eligible:\n        return []",
              "if newest_durable not in eligible:\n        newest_durable = eligible[0]",
              "F4.1: no snapshot is deleted before a newer one is durable",
              f"{OF_CHOICE}::test_retention_keeps_the_latest_durable_and_the_anchored_snapshots"),

    Safeguard(STORE, "self._at_open[0] not in self._root.not_durable", "True",
              "F4.1: a restore does not mark the newest snapshot as durable",
              f"{OF_LOSSES}::test_restoring_a_snapshot_does_not_make_it_count_as_durable"),
    Safeguard(STORE, "self._root.check_newest()\n            log.info", "log.info",
              "F4.2: a controller that was replaced deletes nothing",
              f"{OF_LOSSES}::test_a_controller_that_was_replaced_deletes_nothing"),
    Safeguard(ROOT, "durable.fsync_root(self.path)\n            for name", "for name",
              "F4.2: startup deletes trash only once its rename is durable",
              f"{OF_LOSSES}::test_a_start_fsyncs_the_root_before_it_empties_the_trash"),
    Safeguard("storage/folder/draft.py", "self.root.newest_incarnation()  # raises", "pass  # raises",
              "S2: a missing root leaves the rename's outcome unknown",
              f"{OF_LOSSES}::test_the_outcome_of_a_publish_is_unknown_while_the_root_is_missing"),
    Safeguard(LINEAGE, "if record is None and limit in ids:", "if False:",
              "F6.4: the chosen snapshot is on the current line",
              f"{OF_CHOICE}::test_a_selected_snapshot_is_eligible_even_without_its_own_lineage_record"),
)
# fmt: on
