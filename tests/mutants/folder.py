"""Safeguards of the snapshot folder: files, verification, pruning, access (specs/folder.md)."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

DURABLE = "storage/disk/durable.py"
PART = "storage/parts/part.py"
STORE = "storage/base/store.py"
NAMES = "storage/format/names.py"
ROOT = "storage/folder/root.py"
READER = "storage/folder/reader.py"
ACCESS = "storage/folder/access.py"
OUTCOME = "fsm/ports/outcome.py"
OF_SYSTEMS = "tests/unit/storage/folder/test_file_systems.py"
OF_STORES = "tests/unit/storage/test_every_store.py"
OF_PART = "tests/unit/storage/parts/test_part.py"
OF_LOG = "tests/unit/storage/parts/test_log.py"
OF_SELECTION = "tests/unit/storage/format/test_selection.py"
OF_ROOT = "tests/unit/storage/folder/test_root_and_retention.py"
OF_RESTORING = "tests/unit/storage/folder/test_restoring.py"
OF_TRASH = "tests/unit/storage/folder/test_trash.py"
OF_RENAME_BACK = "tests/unit/storage/folder/test_rename_back.py"
OF_ACCESS = "tests/unit/storage/folder/test_access.py"
OF_PRUNING = "tests/unit/quiesce/cli/test_prune.py"
OF_RELEASED = "tests/released/test_roots.py"

# fmt: off
ROWS = (
    Safeguard(DURABLE, "if code in _NO_NOREPLACE:", "if False:",
              "F1.5: saves work without RENAME_NOREPLACE",
              f"{OF_SYSTEMS}::test_a_libc_without_renameat2_saves_and_warns_once"),
    Safeguard(DURABLE, "with _ignoring(_UNSUPPORTED):", "if True:",
              "F1.7: saves work where directories cannot be fsynced",
              f"{OF_SYSTEMS}::test_without_directory_fsync_it_saves_and_warns_once"),
    Safeguard(PART, "if len(files) == MAX_OPEN:", "if False:",
              "F2.1: a part keeps few files open",
              f"{OF_STORES}::test_a_part_may_have_more_files_than_a_process_may_open"),
    Safeguard("storage/parts/part.py", "self._hash.update(data)", "pass",
              "F2.2: files are hashed as they are written",
              f"{OF_PART}::test_entries_match_the_files_on_disk"),
    Safeguard(READER, "if path not in found:",
              "if found.setdefault(path, expected[path].size_bytes) is None:",
              "F3.3: a path in a manifest cannot lead out of the snapshot",
              f"{OF_RESTORING}::test_verification_does_not_follow_a_path_in_the_manifest"),
    Safeguard("storage/format/lineage.py", "raise rejected[0]", "return None, rejected",
              "F3.6: nothing is quarantined unless an older snapshot verifies",
              f"{OF_ROOT}::test_if_every_snapshot_is_damaged_none_is_quarantined"),
    Safeguard(OUTCOME, "{what}: {why}{then}", "{what}: {why}",
              "F3.8: a refusal explains what to do",
              f"{OF_RESTORING}::test_a_refusal_names_snapshot_file_reason_and_remedy"),
    Safeguard("storage/journal/records.py", "(2, VERSION)", "(VERSION,)",
              "F3.9: snapshots of earlier releases still restore",
              f"{OF_RELEASED}::test_a_released_root_is_restored"),
    Safeguard(ROOT, "filter(names.is_draft,", 'filter(lambda name: name.startswith("tmp_"),',
              "F4.3: folders with unknown names are never deleted",
              f"{OF_ROOT}::test_unpublished_folders_are_swept_and_unknown_ones_are_left_alone"),
    Safeguard("storage/folder/maintenance.py", "(path)\n    with root.maintenance_lock():", "(path)\n    if True:",
              "F4.5: `quiesce prune` takes the root's lock",
              f"{OF_PRUNING}::test_prune_is_refused_while_a_trainer_has_the_root"),
    Safeguard("storage/folder/maintenance.py", "max(since_s, entry.created_s or 0.0)", "(entry.created_s or 0.0)",
              "F4.6: an abandoned snapshot ages from when it was abandoned",
              f"{OF_PRUNING}::test_a_rule_selects_the_snapshots_to_delete"),
    Safeguard("storage/folder/maintenance.py", "entry.created_s is not None and", "entry.created_s is None or",
              "F4.7: a snapshot of unknown age is not pruned by age",
              f"{OF_PRUNING}::test_a_rule_selects_the_snapshots_to_delete"),
    Safeguard(NAMES, "if len(path.parts) > 1 and", "if False and",
              "F5.1: a snapshot path must be inside the root",
              f"{OF_RESTORING}::test_a_path_into_another_root_does_not_select_our_snapshot"),
    Safeguard(DURABLE, " and index >= make_from", "",
              "F5.3: a late commit does not recreate a discarded folder",
              f"{OF_PART}::test_a_late_commit_does_not_recreate_a_deleted_draft"),
    Safeguard(ROOT, "durable.make_directory(self.path, self.modes.directory)",
              "self.path.mkdir(self.modes.directory, parents=True)",
              "F6.5: the root's parent is never created",
              f"{OF_ROOT}::test_a_root_that_cannot_be_used_gives_one_clear_error"),
    Safeguard(STORE, "self._sequence = max(self._sequence, taken)", "pass",
              "F6.8: ids taken by other folders are skipped",
              f"{OF_STORES}::test_ids_that_are_already_taken_fail_no_save_and_are_logged_once"),
    Safeguard("storage/folder/maintenance.py", "if manifest.fence.root != identity:", "if False:",
              "F6.9: a snapshot of another root is not adopted",
              f"{OF_RENAME_BACK}::test_only_an_intact_snapshot_of_this_root_is_adopted"),
    Safeguard(DURABLE, "os.fchmod(fd, wanted)", "pass",
              "F7.1: `access` sets the modes, whatever the umask",
              f"{OF_ACCESS}::test_the_access_setting_determines_every_mode_in_a_root"),
    Safeguard(DURABLE, "mode | status.st_mode & stat.S_ISGID", "mode",
              "F7.2: setgid is never removed",
              f"{OF_ACCESS}::test_setgid_is_preserved_and_files_get_the_roots_group"),
    Safeguard(DURABLE, "_make(part, mode, fd)", "_make(part, 0o700, fd)",
              "F7.3: a server's folders inherit the snapshot's mode",
              f"{OF_ACCESS}::test_the_access_setting_determines_every_mode_in_a_root"),
    Safeguard(ROOT, "tree.set_modes(self._lineage, mode)", "pass",
              "F7.4: a new `access` applies to the lineage at the next start",
              f"{OF_ACCESS}::test_changing_access_updates_the_modes_of_the_files_that_every_start_needs"),
    Safeguard(ACCESS, "if root.st_uid != uid:", "if False:",
              "F7.5: private access in another user's root gets a warning",
              f"{OF_ACCESS}::test_a_root_that_does_not_match_the_access_gets_a_warning_with_the_fix"),
    Safeguard(DURABLE, 'os.open(".", flags,',
              "os.open(secrets.token_hex(8), _NEW,",
              "F8.3: a dead process leaves no segment behind",
              f"{OF_LOG}::test_writing_ahead_creates_no_named_file_that_a_crash_could_leave_behind"),
    Safeguard(PART, "evolve(written, path=path)", "self._hash_and_fsync(path, self.path / name)",
              "F8.4: a damaged segment never gets a fresh digest",
              f"{OF_RESTORING}::test_a_save_does_not_hide_damage_to_a_shared_segment"),
    Safeguard(ROOT, "self._undeleted.add(trash)", "pass",
              "F8.6: retention retries trash that was still open",
              f"{OF_TRASH}::test_retention_retries_trash_that_was_still_open"),
    Safeguard("storage/format/lineage.py", 'eligible if if_bad == "older" else eligible[:1]', "eligible",
              "R2: a restore falls back to an older snapshot only if asked to",
              f"{OF_SELECTION}::test_if_bad_raise_does_not_fall_back_to_older_snapshots"),
    Safeguard(STORE, "self._root.record(sequence, snapshot)", "self._root.record(sequence, None)",
              "R5: after an interrupted restore, the next one takes the same snapshot",
              f"{OF_RESTORING}::test_an_interrupted_restore_leaves_the_snapshot_for_the_next"),
)
# fmt: on
