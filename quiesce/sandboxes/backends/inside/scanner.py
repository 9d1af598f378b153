"""Finds what differs from the image, and remembers enough to make the next scan cheap.

It keeps a summary of each folder, not of each file, because it uses the sandbox's memory.
"""

from __future__ import annotations

import os
import stat
import time

TYPE_CHECKING = False  # importing typing would slow down every start
if TYPE_CHECKING:
    from quiesce.sandboxes.backends.inside.files import Change, Entries, Message, Subfolder
if TYPE_CHECKING or __package__:
    from quiesce.sandboxes.backends.inside import events, files
else:
    import events
    import files

WATCH_FROM_FILES = 500  # checking fewer files takes about as long as reading events


class _Summary:
    """One folder at its last listing.

    Attributes:
        hash: A hash of its entries, or None if it must be compared with the image again.
        links: A hash of the entries that have several hard links.
        changed_links: The same for those that differ from the image.
    """

    def __init__(self, top: Message, in_image: bool) -> None:
        self.top, self.in_image = top, in_image
        self.hash: int | None = None
        self.links = self.changed_links = self.count = 0
        self.subfolders: list[Subfolder] = []


class ChangeScanner:
    """Scans one sandbox repeatedly."""

    def __init__(self) -> None:
        self._watch = events.FolderWatch()
        self._mounts: dict[bytes, bytes] = {}
        self._cleared: set[bytes] = set()
        self._upper: list[str] | None = None
        self._reset()

    def _reset(self) -> None:
        self._folders: dict[bytes, _Summary] = {}
        self._pages: dict[int, set[bytes]] = {}  # the folders that have changes
        self._digests: dict[str, str] = {}
        self._first_names: dict[tuple[int, int], bytes] = {}
        self._stale_pages: set[int] = set()
        self._links_changed, self._wanted_watches = True, 0

    def scan(self, request: Message, _: bytes) -> tuple[Message, bytes]:
        """List the sandbox's files that differ from its image, in groups (pages) by folder.

        If a page's digest is in the request's `known`, only the digest is returned. A hard-linked
        file belongs to the first tracked folder that has one of its names. Changed mounts, and
        changes in folders that are watched but not saved, are listed separately.
        """
        self._baseline, self._now_ns = files.Baseline.load(request["baseline"]), time.time_ns()
        self._found: dict[bytes, list[Change]] = {}
        if (mounts := files.mounts()) != self._mounts:
            self._mounts, self._excluded = mounts, files.excluded_names(request)
            self._reset()
        try:
            tops = [top for top in request["tops"] if not top["watched"]]
            if not self._update_from_events(request):
                self._update_all(tops)
            pages, watched = self._describe(tops, request["known"]), self._watched(request["tops"])
        except BaseException:
            self._reset()
            raise
        finally:
            self._found = {}
        return {"pages": pages, "watched": watched, "wanted_watches": self._wanted_watches}, b""

    def _update_from_events(self, request: Message) -> bool:
        """Update only the folders that had events. Return whether that is known to be enough."""
        self._watch.limit, changed = request["max_watches"], self._watch.changed()
        cleared = set(map(files.raw, request["cleared"]))
        for path in cleared ^ self._cleared:
            if parent := self._folders.get(path.rpartition(b"/")[0]):
                parent.hash = None
        upper, self._upper, self._cleared = self._upper, request["upper_folders"], cleared
        if changed is None or upper != self._upper or not self._folders:
            return False
        for folder, summary in self._folders.items():
            if summary.hash is None or folder in changed:
                before = summary.links, summary.subfolders
                self._update(folder, summary)
                if before != (summary.links, summary.subfolders):
                    return False
        return True

    def _update_all(self, tops: list[Message]) -> None:
        """Check the status of every file, except below folders that are not in the upper layer."""
        earlier, self._folders, watches = self._folders, {}, 0
        self._watch.restart()
        for top in tops:
            root = files.root_of(top)
            upper = set(map(files.raw, self._upper)) if self._upper and not root else None
            pending = [(root, True, False)] if os.path.isdir(root or b"/") else []
            for folder, in_image, is_original in pending:
                if is_original and upper is not None and folder not in upper:
                    continue
                summary = self._folders[folder] = earlier.pop(folder, _Summary(top, in_image))
                if summary.in_image != in_image:
                    summary.in_image, summary.hash = in_image, None
                for path in {folder, _listed_path(top, folder)}:
                    self._watch.add(path, folder)
                    watches += 1
                self._update(folder, summary)
                pending += summary.subfolders
        for folder, summary in earlier.items():
            self._record(folder, summary, [])
        count = sum(summary.count for summary in self._folders.values())
        self._wanted_watches = watches if count >= WATCH_FROM_FILES else 0

    def _update(self, folder: bytes, summary: _Summary) -> None:
        entries = self._entries(folder, summary)
        if (digest := files.hash_of(entries)) != summary.hash:
            changes, summary.subfolders = self._compare(folder, summary, entries)
            is_fresh = any(s and files.is_fresh(s, self._now_ns) for _, s, _ in changes)
            summary.hash, summary.count = None if is_fresh else digest, len(entries)
            summary.links = _hash_of_links(entries)
            self._record(folder, summary, changes)

    def _record(self, folder: bytes, summary: _Summary, changes: list[Change]) -> None:
        links = _hash_of_links({path: status for path, status, _ in changes if status})
        self._links_changed |= links != summary.changed_links
        summary.changed_links, self._found[folder] = links, changes
        members = self._pages.setdefault(page := files.page_of(folder), set())
        if changes or folder in members:
            self._stale_pages.add(page)
            (members.add if changes else members.remove)(folder)

    def _entries(self, folder: bytes, summary: _Summary) -> Entries:
        try:
            return files.entries_of(_listed_path(summary.top, folder), self._excluded)
        except PermissionError:
            if self._baseline.folders.get(folder, ()) is None:  # it was unreadable in the image too
                return {}
            raise

    def _compare(
        self, folder: bytes, summary: _Summary, entries: Entries | None = None
    ) -> tuple[list[Change], list[Subfolder]]:
        entries = self._entries(folder, summary) if entries is None else entries
        listing = folder, summary.in_image, entries, self._excluded
        if summary.top["upper"]:
            return files.compare_with_lower(summary.top, *listing)
        return self._baseline.compare(*listing, self._cleared)

    def _describe(self, tops: list[Message], known: dict[str, str]) -> Message:
        """Return all pages, listing the files only of those that the host may not have."""
        by_top = {top["path"]: self._baseline.top_changes(top) for top in tops}
        of_tops = {files.page_of(c[0].rpartition(b"/")[0]) for cs in by_top.values() for c in cs}
        stale = self._stale_pages | of_tops
        stale.update(int(page) for page, _ in self._digests.items() - known.items())
        if self._links_changed:  # a file's first name may now be another, in any page
            stale, self._first_names = set(range(files.PAGES)), {}
        for folder in (folder for page in stale for folder in self._pages.get(page, ())):
            summary = self._folders[folder]
            found = self._found.get(folder) or self._compare(folder, summary)[0]
            by_top[summary.top["path"]] += found
        changes = [change for found in by_top.values() for change in sorted(found)]
        others = files.unchanged_hard_links(changes, self._baseline) if self._links_changed else []
        pages: Message = {n: (d, None) for n, d in self._digests.items() if int(n) not in stale}
        pages.update(files.pages(changes + others, known, self._now_ns, self._first_names))
        self._digests = {page: digest for page, (digest, _) in pages.items()}
        self._stale_pages, self._links_changed = of_tops, bool(others)
        return pages

    def _watched(self, tops: list[Message]) -> dict[str, str]:
        """Describe the changed mounts, and the changes in folders that are not saved."""
        changes = []
        for top in (top for top in tops if top["watched"]):
            changes += self._baseline.top_changes(top)
            root = files.root_of(top)
            pending = [(root, True, False)] if os.path.isdir(root or b"/") else []
            for folder, in_image, _ in pending:
                found, subfolders = self._compare(folder, _Summary(top, in_image))
                changes += found
                pending += subfolders
        mounts = self._mounts.items() ^ self._baseline.mounts.items()
        return {
            **{files.text(at): "mount" for at, _ in mounts},
            **{files.text(at): str(now and files.signature(at, now)) for at, now, _ in changes},
        }


def _listed_path(top: Message, folder: bytes) -> bytes:
    """Return where to list a folder: in its overlay's upper layer, if the sandbox can see that."""
    return files.raw(top["upper"]) + folder[len(files.root_of(top)) :] if top["upper"] else folder


def _hash_of_links(entries: Entries) -> int:
    return sum(
        hash((name, files.stamp(status), status.st_nlink))
        for name, status in entries.items()
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
    )
