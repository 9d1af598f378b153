"""Safeguards against mistyped roots, stray files and wrongly signed snapshots."""

from __future__ import annotations

from tests.mutants.safeguard import Safeguard

OF_FOLDER = "tests/unit/storage/folder"
OF_SIGNING = "tests/unit/quiesce/cli/test_sign.py"

# fmt: off
ROWS = (
    Safeguard("storage/folder/root.py", "move_strays_out_of_parts(self.path / manifest.id, manifest)", "pass",
              "F3.10: no participant loads a stray file",
              f"{OF_FOLDER}/test_strays.py::test_a_participant_finds_only_the_files_that_it_saved"),
    Safeguard("storage/disk/paths.py", "if not os.path.lexists(suspicious):", "if False:",
              "F5.5: a URL or an unexpanded variable never becomes a folder",
              f"{OF_FOLDER}/test_location.py::test_a_mistyped_path_is_refused_by_both_stores"),
    Safeguard("storage/folder/location.py", "for folder in (path, *path.parents):",
              "for folder in ():",
              "F5.6: a snapshot never becomes a root",
              f"{OF_FOLDER}/test_location.py::test_a_folder_inside_a_root_is_refused_with_the_correct_call"),
    Safeguard("storage/folder/key.py", "if name in variables:", "if False:",
              "F10.1: an empty variable never turns signing off",
              f"{OF_FOLDER}/test_key.py::test_an_empty_variable_never_turns_signing_off"),
    Safeguard("storage/format/manifest.py", "normalized(key), key))", "normalized(key),))",
              "F10.2: a signature made with a key file's exact bytes stays valid",
              f"{OF_FOLDER}/test_key.py::test_a_signature_made_with_a_files_exact_bytes_stays_valid"),
    Safeguard("storage/folder/maintenance.py", "root.check(manifest)", "pass",
              "F10.3: only a verified snapshot is signed",
              f"{OF_SIGNING}::test_a_damaged_snapshot_is_not_signed"),
    Safeguard("storage/folder/maintenance.py", "raise _unsigned_error(root, snapshot)", "pass",
              "F10.4: an unsigned snapshot after a signed one is signed only by name",
              f"{OF_SIGNING}::test_a_snapshot_that_lost_its_signature_is_signed_only_by_name"),
    Safeguard("storage/bucket/root.py", "self._refresh_manifest(snapshot)", "pass",
              "F10.5: an old staging folder gets the signed manifests",
              f"{OF_SIGNING}::test_a_signed_bucket_restores_with_an_old_or_an_empty_staging_folder"),
    Safeguard("storage/format/names.py", "long_id(name_in(root, snapshot))",
              "name_in(root, snapshot)", "F5.7: a restore takes a short id",
              f"{OF_FOLDER}/test_location.py::test_a_restore_takes_a_short_id"),
)
