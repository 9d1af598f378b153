"""Safeguards of snapshots in an object store."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

BUCKET = "storage/bucket/requests.py"
ROOT = "storage/bucket/root.py"
STORE = "storage/bucket/store.py"
OF_BUCKET = "tests/unit/storage/bucket/test_store.py"
OF_REQUESTS = "tests/unit/storage/bucket/test_requests.py"
OF_UPLOADS = "tests/unit/storage/bucket/test_uploads.py"
OF_FAULTS = "tests/crashes/test_buckets.py"

# fmt: off
ROWS = (
    Safeguard(BUCKET, "return found == data", "return False",
              "F9.3: a retried put is recognized as our own",
              f"{OF_FAULTS}::test_every_request_may_fail"),
    Safeguard(BUCKET, ', mode="create")', ")",
              "F9.1: a commit object replaces nothing",
              f"{OF_BUCKET}::test_a_commit_that_arrives_after_its_timeout_is_rejected"),
    Safeguard(BUCKET, "self.read(name)) is not None:", "self.read(name)) or True:",
              "F9.3: a conflict does not prove that the object exists",
              f"{OF_REQUESTS}::test_a_commit_in_flight_is_never_reported_as_unpublished"),
    Safeguard(BUCKET, "if last not in self.names(folder):", "if True:",
              "F9.9: a denied read is not mistaken for a missing object",
              f"{OF_REQUESTS}::test_a_denied_read_means_absent_only_if_the_listing_agrees"),
    Safeguard(BUCKET, "self._delete_each(gone)", "pass",
              "F9.8: a bulk delete that failed is finished, or reported",
              f"{OF_REQUESTS}::test_objects_that_cannot_be_deleted_are_counted_and_named"),

    Safeguard(STORE, "self.bucket.create(commit_name(draft.id), b\"\")", "True",
              "F9.3: a snapshot counts as unpublished only once its commit cannot succeed",
              f"{OF_BUCKET}::test_a_commit_that_arrives_after_its_timeout_is_rejected"),
    Safeguard(STORE, "== draft.digest", "!= None",
              "F9.3: a snapshot counts as published only if its manifest is ours",
              f"{OF_BUCKET}::test_another_writers_commit_object_is_not_overwritten"),
    Safeguard(STORE, 'own.fail(f"uploading', '(lambda _: None)(f"uploading',
              "F9.2: an upload ends with its attempt",
              f"{OF_BUCKET}::test_cancelling_a_save_stops_its_upload"),
    Safeguard(STORE, "self._root.check_newest()\n        return", "return",
              "F9.4: a superseded controller pauses no participant",
              f"{OF_BUCKET}::test_a_controller_that_starts_elsewhere_takes_over"),
    Safeguard(STORE, "self._root.check(self._root.manifest(saved.id))", "pass",
              "F9.6: a restore that moves to another host has its files there",
              f"{OF_BUCKET}::test_a_split_restore_continues_on_another_host"),

    Safeguard(ROOT, 'self.bucket.check_conditions("root.json", identity)', "pass",
              "F9.7: a store that ignores conditions is refused",
              f"{OF_REQUESTS}::test_a_root_on_a_store_that_ignores_conditions_stays_intact"),
    Safeguard(ROOT, '("root.json")) is not None:', '("root.json")) and False:',
              "F9.7: a root's existing identity is never replaced",
              f"{OF_REQUESTS}::test_a_root_on_a_store_that_ignores_conditions_stays_intact"),
    Safeguard(ROOT, "data or self._writer_token", "data",
              "F9.4: two starts never share an incarnation",
              f"{OF_BUCKET}::test_one_of_two_controllers_that_start_at_once_is_refused"),
    Safeguard(ROOT, '{"", ".", ".."} & {*above, name}', "set()",
              "F9.6: a download stays below the folder",
              f"{OF_BUCKET}::test_a_manifest_cannot_name_a_file_outside_its_snapshot"),
    Safeguard(ROOT, "if found != entry and", "if False and",
              "F9.6: downloads must match the manifest's digests",
              f"{OF_BUCKET}::test_damage_in_the_bucket_is_refused"),
    Safeguard(ROOT, "self.uploaded.objects.pop(name, None)", "pass",
              "F9.5: garbage-collected data is uploaded again",
              f"{OF_BUCKET}::test_data_is_deleted_with_the_last_snapshot_that_refers_to_it"),
    Safeguard(ROOT, "spared.add(names.incarnation_of(name))", "pass",
              "F9.5: a manifest that can't be read keeps its data",
              f"{OF_BUCKET}::test_a_manifest_that_cannot_be_read_keeps_its_data"),
    Safeguard(STORE, " and not self._sealing", "",
              "F9.5: nothing is swept from under an upload",
              f"{OF_UPLOADS}::test_pruning_during_an_upload_spares_what_it_reuses"),
    Safeguard("storage/bucket/tails.py", "(offset, digest.hexdigest()) != (file.size_bytes, file.sha256)", "False",
              "F9.2: a tail is stored only after the bytes that it continues",
              f"{OF_UPLOADS}::test_any_series_of_changes_can_be_restored"),
    Safeguard("quiesce/run/saved_files.py", ' or not self.is_from_elsewhere()', "",
              "F9.10: the folder that wrote a snapshot keeps its newer results",
              "tests/unit/quiesce/run/test_saved_files.py::test_only_another_folder_gets_the_saved_files"),
    Safeguard("storage/bucket/store.py", "await to_daemon(self.upload_archive)", "pass",
              "F9.11: a snapshot in a bucket comes with the conversations of its results",
              "tests/jobs/test_archive.py::test_each_snapshot_in_a_bucket_comes_with_its_conversations"),
)
# fmt: on
